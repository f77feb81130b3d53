/* Phone lines at one site: `lines LINES CALL_MS FEATURES TENANTS SITE CA CERTIFICATE KEY [ADDRESS
 * SITE]...`
 *
 * Each line calls again and again, with a random feature and tenant, and reports a recognition
 * every ten seconds. Each engine has its own client and 100 lines. Each second prints the time in
 * ns, the running calls, the callers that were served and not served, the calls that lost their
 * license, and the longest wait in ms. */
#include "common.h"

#include <inttypes.h>
#include <leasehold.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#define LINES_PER_ENGINE 100
#define TICK_US 20000
#define RAMP_UP_NS (10 * NS_PER_S)
#define REPORT_INTERVAL_NS (10 * NS_PER_S)
#define REDIAL_NS (200 * NS_PER_MS)

enum state { FREE, WAITING, ANSWERED, TALKING };

struct line {
    _Atomic enum state state;
    lh_client *client;
    lh_license *license;
    /* When the state ends, or when the caller arrived. */
    int64_t at_ns, report_at_ns;
    char feature[40];
};

static struct second {
    long served, unserved, lost;
    int64_t longest_wait_ns;
} second;
static long running, call_ms, features, tenants;

static void on_answer(void *user, lh_license *license, const lh_error *error) {
    struct line *line = user;
    line->license = license;
    line->state = ANSWERED;
}

static void dial(struct line *line, int64_t now) {
    char tenant[40];
    snprintf(tenant, sizeof tenant, "tenant-%ld", random() % tenants);
    snprintf(line->feature, sizeof line->feature, "asr.language%ld", random() % features);
    lh_line wanted = {line->feature, 1};
    line->at_ns = now;
    line->license = NULL;
    line->state = WAITING;
    if (lh_checkout_start_for(line->client, tenant, &wanted, 1, 0, on_answer, line, NULL, NULL))
        line->state = ANSWERED;
}

static void pick_up(struct line *line, int64_t now) {
    if (now - line->at_ns > second.longest_wait_ns) second.longest_wait_ns = now - line->at_ns;
    if (!line->license) {
        second.unserved++;
        line->at_ns = now + REDIAL_NS;
        line->state = FREE;
        return;
    }
    second.served++;
    running++;
    line->at_ns = now + (1 + random() % (2 * call_ms)) * NS_PER_MS;
    line->report_at_ns = now;
    line->state = TALKING;
}

static void talk(struct line *line, int64_t now) {
    bool is_lost = !lh_license_is_valid(line->license);
    if (is_lost || line->at_ns <= now) {
        second.lost += is_lost;
        running--;
        lh_license_free(line->license);
        line->state = FREE;
    } else if (line->report_at_ns <= now) {
        lh_license_report(line->license, line->feature, 1, 0, 0, NULL);
        line->report_at_ns += REPORT_INTERVAL_NS;
    }
}

int main(int argc, char **argv) {
    if (argc < 11 || argc % 2 == 0) errx(2, "expected the arguments at the top of lines.c");
    long count = atol(argv[1]);
    call_ms = atol(argv[2]), features = atol(argv[3]), tenants = atol(argv[4]);
    lh_config *config = lh_config_new();
    lh_config_set_site(config, argv[5]);
    lh_config_set_tls(config, argv[6], argv[7], argv[8], NULL);
    for (int i = 9; i < argc; i += 2) lh_config_add_node(config, argv[i], argv[i + 1]);
    struct line *lines = calloc(count, sizeof *lines);
    if (!lines) err(1, "calloc");
    srandom(getpid());
    lh_client *client = NULL;
    lh_error error;
    for (long i = 0; i < count; i++) {
        if (i % LINES_PER_ENGINE == 0 && lh_client_open(config, &client, &error))
            errx(1, "%s", error.text);
        lines[i].client = client;
        lines[i].at_ns = now_ns() + i * RAMP_UP_NS / count;
    }
    for (int64_t print_at_ns = now_ns();; usleep(TICK_US)) {
        int64_t now = now_ns();
        for (struct line *line = lines; line < lines + count; line++) {
            enum state state = line->state;
            if (state == FREE && line->at_ns <= now) dial(line, now);
            if (state == ANSWERED) pick_up(line, now);
            if (state == TALKING) talk(line, now);
        }
        if (print_at_ns > now) continue;
        printf("%" PRId64 " %ld %ld %ld %ld %" PRId64 "\n", now, running, second.served,
               second.unserved, second.lost, second.longest_wait_ns / NS_PER_MS);
        fflush(stdout);
        second = (struct second){0};
        print_at_ns += NS_PER_S;
    }
}
