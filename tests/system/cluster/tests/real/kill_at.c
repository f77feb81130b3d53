/* Kills the process before a certain step: KILL_AT says which. A step is a call that changes a file, or sends
 * something. With KILL_FROM, steps count once there is a file of that name. Loaded with LD_PRELOAD. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <unistd.h>

static atomic_int steps;

static void step(void) {
    const char *from = getenv("KILL_FROM");
    if (from != NULL && access(from, F_OK) != 0)
        return;
    if (atomic_fetch_add(&steps, 1) + 1 == atoi(getenv("KILL_AT")))
        kill(getpid(), SIGKILL);
}

#define STEP(result, name, parameters, arguments)                                                                \
    result name parameters {                                                                                     \
        result(*next) parameters = (result(*) parameters)dlsym(RTLD_NEXT, #name);                                \
        step();                                                                                                  \
        return next arguments;                                                                                   \
    }

STEP(ssize_t, write, (int file, const void *bytes, size_t count), (file, bytes, count))
STEP(ssize_t, writev, (int file, const struct iovec *parts, int count), (file, parts, count))
STEP(ssize_t, pwrite, (int file, const void *bytes, size_t count, off_t at), (file, bytes, count, at))
STEP(ssize_t, pwrite64, (int file, const void *bytes, size_t count, off64_t at), (file, bytes, count, at))
STEP(ssize_t, copy_file_range, (int from, off64_t *at, int to, off64_t *to_at, size_t count, unsigned int flags),
     (from, at, to, to_at, count, flags))
STEP(ssize_t, send, (int to, const void *bytes, size_t count, int flags), (to, bytes, count, flags))
STEP(int, ftruncate, (int file, off_t length), (file, length))
STEP(int, ftruncate64, (int file, off64_t length), (file, length))
STEP(int, fsync, (int file), (file))
STEP(int, fdatasync, (int file), (file))
STEP(int, rename, (const char *from, const char *to), (from, to))
STEP(int, linkat, (int from, const char *name, int to, const char *new_name, int flags),
     (from, name, to, new_name, flags))
STEP(int, unlink, (const char *name), (name))
