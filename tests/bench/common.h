/* What all programs of the benchmark share. */
#ifndef BENCH_COMMON_H
#define BENCH_COMMON_H

#include <err.h>
#include <stdint.h>
#include <time.h>

#define FEATURE "asr.tier1"
#define NS_PER_MS INT64_C(1000000)
#define NS_PER_S INT64_C(1000000000)
/* A server that is silent for this long has broken the run. */
#define TIMEOUT_MS 10000

/* The same clock as Python's time.monotonic_ns(). */
static inline int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * NS_PER_S + now.tv_nsec;
}

#endif
