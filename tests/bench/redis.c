/* semaphore.lua on Redis, through hiredis. ADDRESS is the port, and SEMAPHORE_SHA names the script.
 *
 * Each caller has a connection, and waits for each reply. With -DPIPELINED, callers work as they do
 * in our SDK: they share a connection, don't wait for a release, and their commands travel
 * together.
 */
#include "load.h"

#include <hiredis.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#ifndef PIPELINED
#define PIPELINED 0
#endif

#define UNITS "1000000"
#define LIFETIME_MS "30000"
/* Each caller has at most a release and an acquisition in flight. */
#define IN_FLIGHT_MAX (2 * CALLERS_MAX)

struct command {
    int caller;
    bool is_release;
};

/* Replies come in the order of their commands, so `commands` is a ring. */
static struct connection {
    redisContext *redis;
    struct command commands[IN_FLIGHT_MAX];
    size_t sent, answered;
} connections[CALLERS_MAX];

static const char *sha;
static char holders[CALLERS_MAX][24];
static uint64_t last_holder, in_flight, backlog;

static struct connection *connection_of(int caller) {
    return &connections[PIPELINED ? 0 : caller];
}

static void append(struct command command, int count, const char **words) {
    struct connection *connection = connection_of(command.caller);
    if (redisAppendCommandArgv(connection->redis, count, words, NULL))
        errx(1, "%s", connection->redis->errstr);
    connection->commands[connection->sent++ % IN_FLIGHT_MAX] = command;
    in_flight++;
}

static void acquire(int caller) {
    if (!begin_checkout(caller)) return;
    snprintf(holders[caller], sizeof holders[caller], "%" PRIu64, ++last_holder);
    const char *words[] = {"EVALSHA", sha, "1", FEATURE, holders[caller], UNITS, LIFETIME_MS};
    append((struct command){caller, false}, sizeof words / sizeof *words, words);
}

static void release(int caller) {
    const char *words[] = {"ZREM", FEATURE, holders[caller]};
    append((struct command){caller, true}, sizeof words / sizeof *words, words);
}

static void send_commands(struct connection *connection) {
    for (int done = 0; !done;)
        if (redisBufferWrite(connection->redis, &done)) errx(1, "%s", connection->redis->errstr);
}

static void on_reply(struct command command, const redisReply *reply) {
    if (reply->type == REDIS_REPLY_ERROR) errx(1, "%s", reply->str);
    if (reply->type != REDIS_REPLY_INTEGER || reply->integer != 1)
        errx(1, "Redis has not %s the unit", command.is_release ? "released" : "granted");
    in_flight--;
    if (command.is_release) {
        if (!PIPELINED) acquire(command.caller);
        return;
    }
    end_checkout(command.caller);
    release(command.caller);
    if (PIPELINED) {
        acquire(command.caller);
        backlog = in_flight;
    }
}

static void read_replies(struct connection *connection) {
    redisContext *redis = connection->redis;
    if (redisBufferRead(redis)) errx(1, "%s", redis->errstr);
    for (;;) {
        void *reply;
        if (redisGetReplyFromReader(redis, &reply)) errx(1, "%s", redis->errstr);
        if (!reply) return;
        on_reply(connection->commands[connection->answered++ % IN_FLIGHT_MAX], reply);
        freeReplyObject(reply);
    }
}

void connect_callers(const char *address, int callers) {
    sha = getenv("SEMAPHORE_SHA");
    if (!sha) errx(2, "SEMAPHORE_SHA is not set");
    for (int i = 0; i < (PIPELINED ? 1 : callers); i++) {
        redisContext *redis = redisConnect("127.0.0.1", atoi(address));
        if (!redis || redis->err) errx(1, "%s", redis ? redis->errstr : "out of memory");
        connections[i].redis = redis;
        watch_socket(redis->fd, i);
    }
}

uint64_t run_callers(int callers) {
    for (int caller = 0; caller < callers; caller++) {
        acquire(caller);
        send_commands(connection_of(caller));
    }
    while (in_flight > 0) {
        int ready[CALLERS_MAX];
        for (int i = 0, count = wait_for_answers(ready); i < count; i++) {
            read_replies(&connections[ready[i]]);
            send_commands(&connections[ready[i]]);
        }
    }
    return backlog;
}
