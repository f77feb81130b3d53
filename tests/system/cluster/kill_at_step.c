// With LD_PRELOAD, kills a program at step number $KILL_AT_STEP. Each rename is two steps, one before and one after it.
// With $KILL_AT_SYNCS, each fsync, each unlink and each COMMIT that was sent to PostgreSQL is a step, too.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#define REAL(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

static void step(void) {
    static atomic_int steps;
    if (++steps == atoi(getenv("KILL_AT_STEP"))) raise(SIGKILL);
}

int rename(const char *from, const char *to) {
    step();
    int result = REAL(rename)(from, to);
    step();
    return result;
}

int fsync(int file) {
    if (getenv("KILL_AT_SYNCS")) step();
    return REAL(fsync)(file);
}

int unlink(const char *path) {
    if (getenv("KILL_AT_SYNCS")) step();
    return REAL(unlink)(path);
}

ssize_t send(int socket, const void *bytes, size_t length, int flags) {
    ssize_t result = REAL(send)(socket, bytes, length, flags);
    if (getenv("KILL_AT_SYNCS") && memmem(bytes, length, "COMMIT", sizeof "COMMIT")) step();
    return result;
}
