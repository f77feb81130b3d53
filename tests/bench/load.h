/* Between load.c, which measures, and the client of one contender. Each client is one event loop on
 * one thread, and ends the program at any denial or error. */
#ifndef BENCH_LOAD_H
#define BENCH_LOAD_H

#include "common.h"

#include <stdbool.h>

#define CALLERS_MAX 64

/* ---- What a client implements ---- */

void connect_callers(const char *address, int callers);
/* Lets each caller check one unit out and in, again and again, until begin_checkout says no.
 * Returns when the server has confirmed all check-ins. The result is how many of them were
 * unconfirmed after the last grant, if callers don't wait for check-ins, and otherwise 0. */
uint64_t run_callers(int callers);

/* ---- What a client calls ---- */

/* Starts the clock of the caller's next checkout. Returns false if the round is over. */
bool begin_checkout(int caller);
/* Stops that clock, because the caller has its unit. */
void end_checkout(int caller);
/* Adds a socket to those that wait_for_answers watches. */
void watch_socket(int socket, int connection);
/* Waits until sockets are readable, stores their connections, and returns how many there are. */
int wait_for_answers(int connections[CALLERS_MAX]);

#endif
