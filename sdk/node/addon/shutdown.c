/* Implements shutdown.h, with atexit and a signal handler.
 *
 * A listener in JavaScript would change how the program ends: a busy event loop would survive
 * SIGTERM, libraries that count listeners would not exit, and workers get no signals at all. So a
 * native handler takes the place of the default action. It wakes a thread, which closes the clients
 * and then lets the same signal kill the process. process.on('SIGTERM') replaces the handler, so a
 * program that handles a signal keeps full control of it. */
#define _GNU_SOURCE
#include "shutdown.h"

#include <dlfcn.h>
#include <errno.h>
#include <node_api.h>
#include <poll.h>
#include <semaphore.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

/* Enough to fail over to another node, and half of the time that `docker stop` allows. */
#define CLOSE_TIMEOUT_MS 5000

/* Guards all variables that the signal handler does not use. */
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static LIST_HEAD(, shutdown_entry) entries = LIST_HEAD_INITIALIZER(entries);
static bool has_exit_handler, has_signal_thread;
static struct sigaction default_actions[NSIG];

/* The first signal that has arrived, or 0. */
static atomic_int fatal_signal;
static sem_t signal_arrived;

static void *run_closer(void *client) {
    shutdown_close(client);
    return NULL;
}

/* Closes the clients in parallel, so that their timeouts don't add up. The caller has the lock. */
static void close_all(void) {
    shutdown_entry *entry;
    LIST_FOREACH(entry, &entries, link) {
        entry->has_closer = spawn_without_signals(&entry->closer, run_closer, entry->client) == 0;
        if (!entry->has_closer) shutdown_close(entry->client);
    }
    LIST_FOREACH(entry, &entries, link) {
        if (entry->has_closer) pthread_join(entry->closer, NULL);
    }
}

static void close_at_exit(void) {
    pthread_mutex_lock(&lock);
    close_all();
    pthread_mutex_unlock(&lock);
    shutdown_park_if_dying();
}

static void *run_signal_thread(void *unused) {
    while (sem_wait(&signal_arrived) != 0) continue;
    int number = atomic_load(&fatal_signal);
    pthread_mutex_lock(&lock);
    close_all();

    /* Node's default handler restores the terminal before it lets the signal kill the process. */
    sigaction(number, &default_actions[number], NULL);
    sigset_t signals;
    sigemptyset(&signals);
    sigaddset(&signals, number);
    pthread_sigmask(SIG_UNBLOCK, &signals, NULL);
    raise(number);
    return NULL;
}

/* A repeated signal does not cut the wait short, because Ctrl-C under `npm start` sends two. */
static void on_signal(int number, siginfo_t *info, void *context) {
    int saved_errno = errno, none = 0;
    if (atomic_compare_exchange_strong(&fatal_signal, &none, number)) sem_post(&signal_arrived);
    if (info->si_pid == getpid()) {
        /* A program that kills itself does not expect process.kill() to return. The wait has a
         * limit, because the interrupted thread may hold a lock that closing needs. */
        sleep(CLOSE_TIMEOUT_MS / 1000 + 1);
        signal(number, SIG_DFL);
        raise(number);
    }
    errno = saved_errno;
}

/* Node's own default is a one-shot handler in its binary. That of a listener is not one-shot. */
static bool is_default(const struct sigaction *action) {
    if (action->sa_handler == SIG_DFL) return true;
    Dl_info handler, node;
    return (action->sa_flags & SA_RESETHAND) &&
           dladdr((void *)(uintptr_t)action->sa_handler, &handler) &&
           dladdr((void *)(uintptr_t)napi_get_version, &node) &&
           handler.dli_fbase == node.dli_fbase;
}

static void intercept(int number) {
    struct sigaction previous;
    if (sigaction(number, NULL, &previous) != 0 || !is_default(&previous)) return;
    struct sigaction ours = {.sa_sigaction = on_signal, .sa_flags = SA_SIGINFO | SA_RESTART};
    sigfillset(&ours.sa_mask);
    sigaction(number, &ours, &previous);
    /* The main thread may have added a listener meanwhile. */
    if (is_default(&previous)) default_actions[number] = previous;
    else sigaction(number, &previous, NULL);
}

void shutdown_intercept_signals(void) {
    /* The default action does not kill the first process of a container, so it needs its clients.
     */
    if (getpid() == 1) return;
    pthread_mutex_lock(&lock);
    if (!has_signal_thread) {
        pthread_t thread;
        has_signal_thread = sem_init(&signal_arrived, 0, 0) == 0 &&
                            spawn_without_signals(&thread, run_signal_thread, NULL) == 0;
    }
    if (has_signal_thread) {
        intercept(SIGTERM);
        intercept(SIGINT);
        intercept(SIGHUP);
    }
    pthread_mutex_unlock(&lock);
}

void shutdown_register(shutdown_entry *entry) {
    pthread_mutex_lock(&lock);
    LIST_INSERT_HEAD(&entries, entry, link);
    if (!has_exit_handler) has_exit_handler = atexit(close_at_exit) == 0;
    pthread_mutex_unlock(&lock);
    shutdown_intercept_signals();
}

void shutdown_unregister(shutdown_entry *entry) {
    pthread_mutex_lock(&lock);
    LIST_REMOVE(entry, link);
    pthread_mutex_unlock(&lock);
}

void shutdown_park_if_dying(void) {
    while (atomic_load(&fatal_signal) != 0) pause();
}

void shutdown_close(lh_client *client) {
    lh_error error;
    if (lh_client_close(client, CLOSE_TIMEOUT_MS, &error) == LH_OK) return;
    /* Standard error may be a full pipe, which must not keep the process from ending. */
    struct pollfd output = {.fd = STDERR_FILENO, .events = POLLOUT};
    if (poll(&output, 1, 0) == 1) dprintf(STDERR_FILENO, "LeaseholdError: %s\n", error.text);
}

int spawn_without_signals(pthread_t *thread, void *(*run)(void *), void *argument) {
    sigset_t all, previous;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &previous);
    int status = pthread_create(thread, NULL, run, argument);
    pthread_sigmask(SIG_SETMASK, &previous, NULL);
    return status;
}
