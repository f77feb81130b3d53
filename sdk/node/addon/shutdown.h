/* Closes the open clients of all threads when the process ends without Node's clean-up hooks: by
 * process.exit(), by an uncaught exception, or by a signal that the program does not handle. */
#ifndef LEASEHOLD_SHUTDOWN_H
#define LEASEHOLD_SHUTDOWN_H

#include <leasehold.h>
#include <pthread.h>
#include <sys/queue.h>

/* A client's entry in the process-wide list. Its owner sets `client`. */
typedef struct shutdown_entry {
    lh_client *client;
    pthread_t closer;
    bool has_closer;
    LIST_ENTRY(shutdown_entry) link;
} shutdown_entry;

/* The client must not be freed between these two calls. */
void shutdown_register(shutdown_entry *entry);
void shutdown_unregister(shutdown_entry *entry);

/* Intercepts SIGTERM, SIGINT and SIGHUP, each only if it would kill the process. */
void shutdown_intercept_signals(void);

/* Never returns if a signal is ending the process. So JavaScript never sees its client closed. */
void shutdown_park_if_dying(void);

/* Closes a client that the program has left open, and prints a failure to standard error. */
void shutdown_close(lh_client *client);

/* pthread_create for a thread that takes no signals. */
int spawn_without_signals(pthread_t *thread, void *(*run)(void *), void *argument);

#endif
