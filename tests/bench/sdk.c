/* Leasehold's C SDK: all callers share one client, which checks licenses in in the background. */
#include "load.h"

#include <leasehold.h>

static lh_client *client;
static int waiting;

static void check_out(int caller);

static void on_answer(void *user, lh_license *license, const lh_error *error) {
    if (error) errx(1, "%s", error->text);
    int caller = (intptr_t)user;
    end_checkout(caller);
    waiting--;
    lh_license_free(license);
    check_out(caller);
}

static void check_out(int caller) {
    static const lh_line line = {FEATURE, 1};
    lh_error error;
    if (!begin_checkout(caller)) return;
    waiting++;
    if (lh_checkout_start(client, &line, 1, 0, on_answer, (void *)(intptr_t)caller, NULL, &error))
        errx(1, "%s", error.text);
}

void connect_callers(const char *address, int callers) {
    lh_error error;
    lh_config *config = lh_config_new();
    lh_config_add_node(config, address, "dev");
    lh_config_use_event_loop(config);
    if (lh_client_open(config, &client, &error)) errx(1, "%s", error.text);
    lh_config_free(config);
}

uint64_t run_callers(int callers) {
    lh_error error;
    lh_counts counts;
    for (int caller = 0; caller < callers; caller++) check_out(caller);
    while (waiting > 0)
        if (lh_client_dispatch(client, TIMEOUT_MS, &error)) errx(1, "%s", error.text);
    if (lh_client_counts(client, &counts, &error) || lh_client_flush(client, TIMEOUT_MS, &error))
        errx(1, "%s", error.text);
    return counts.ending;
}
