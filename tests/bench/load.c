/* One round of one contender: `PROGRAM ADDRESS CALLERS SECONDS` prints its figures as JSON. */
#include "load.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>

/* Long enough for the SDK to connect, and for PostgreSQL to settle on its plans. */
#define WARM_UP_NS (200 * NS_PER_MS)

static int epoll_fd;
static int64_t round_end_ns;
static int64_t began_ns[CALLERS_MAX];
static int64_t *latencies_ns;
static size_t checkouts, capacity;

bool begin_checkout(int caller) {
    began_ns[caller] = now_ns();
    return began_ns[caller] < round_end_ns;
}

void end_checkout(int caller) {
    int64_t latency_ns = now_ns() - began_ns[caller];
    if (checkouts == capacity) {
        capacity = capacity ? 2 * capacity : 1 << 20;
        latencies_ns = realloc(latencies_ns, capacity * sizeof *latencies_ns);
        if (!latencies_ns) err(1, "realloc");
    }
    latencies_ns[checkouts++] = latency_ns;
}

void watch_socket(int socket, int connection) {
    struct epoll_event event = {.events = EPOLLIN, .data.u32 = connection};
    if (epoll_ctl(epoll_fd, EPOLL_CTL_ADD, socket, &event)) err(1, "epoll_ctl");
}

int wait_for_answers(int connections[CALLERS_MAX]) {
    struct epoll_event events[CALLERS_MAX];
    int count = epoll_wait(epoll_fd, events, CALLERS_MAX, TIMEOUT_MS);
    if (count < 0) err(1, "epoll_wait");
    if (count == 0) errx(1, "the server has not answered for %d ms", TIMEOUT_MS);
    for (int i = 0; i < count; i++) connections[i] = events[i].data.u32;
    return count;
}

static int compare(const void *left, const void *right) {
    int64_t a = *(const int64_t *)left, b = *(const int64_t *)right;
    return (a > b) - (a < b);
}

/* Of the sorted latencies, by nearest rank. */
static double percentile_us(size_t percent) {
    return latencies_ns[(checkouts * percent + 99) / 100 - 1] / 1e3;
}

int main(int argc, char **argv) {
    if (argc != 4) errx(2, "expected ADDRESS CALLERS SECONDS");
    int callers = atoi(argv[2]);
    if (callers < 1 || callers > CALLERS_MAX) errx(2, "expected 1 to %d callers", CALLERS_MAX);
    epoll_fd = epoll_create1(0);
    if (epoll_fd < 0) err(1, "epoll_create1");
    connect_callers(argv[1], callers);

    round_end_ns = now_ns() + WARM_UP_NS;
    run_callers(callers);
    size_t warm_up_checkouts = checkouts;
    checkouts = 0;

    /* The clock runs until the last check-in is confirmed, so a backlog can't raise the rate. */
    int64_t start_ns = now_ns();
    round_end_ns = start_ns + (int64_t)(atof(argv[3]) * NS_PER_S);
    uint64_t backlog = run_callers(callers);
    double seconds = (double)(now_ns() - start_ns) / NS_PER_S;
    if (checkouts == 0) errx(1, "no checkout began within %s s: choose longer rounds", argv[3]);

    qsort(latencies_ns, checkouts, sizeof *latencies_ns, compare);
    printf("{\"rate\": %f, \"p50_us\": %f, \"p99_us\": %f, \"backlog\": %" PRIu64
           ", \"checkouts_with_warm_up\": %zu}\n",
           checkouts / seconds, percentile_us(50), percentile_us(99), backlog,
           warm_up_checkouts + checkouts);
    return 0;
}
