/* Connects the callbacks of the C library to Go. Their `user` is a cgo.Handle of a channel. That is
 * an integer, which Go must never see as a pointer, so these functions convert it.
 *
 * The Go functions only send to the channel, and never block. So no code of the engine can delay
 * the library's callback thread. */
#ifndef LEASEHOLD_GO_CALLBACKS_H
#define LEASEHOLD_GO_CALLBACKS_H

#include <leasehold.h>

void leaseholdOnAnswer(uintptr_t recipient, lh_license *license, lh_error *error);
void leaseholdOnChange(uintptr_t recipient, bool is_valid);
void leaseholdOnLog(uintptr_t recipient, lh_level level, char *text);

static inline void on_answer(void *user, lh_license *license, const lh_error *error) {
    leaseholdOnAnswer((uintptr_t)user, license, (lh_error *)error);
}

static inline void on_change(void *user, bool is_valid) {
    leaseholdOnChange((uintptr_t)user, is_valid);
}

static inline void on_log(void *user, lh_level level, const char *text) {
    leaseholdOnLog((uintptr_t)user, level, (char *)text);
}

static inline lh_status start_checkout(lh_client *client, const char *tenant, const lh_line *lines,
                                       size_t count, uint32_t wait_ms, bool is_optional,
                                       uintptr_t recipient, uint64_t *ticket, lh_error *error) {
    return (is_optional ? lh_checkout_start_optional : lh_checkout_start_for)(
        client, tenant, lines, count, wait_ms, on_answer, (void *)recipient, ticket, error);
}

static inline void watch_license(lh_license *license, uintptr_t recipient) {
    lh_license_watch(license, on_change, (void *)recipient, NULL);
}

static inline void set_log(lh_config *config, uintptr_t recipient) {
    lh_config_set_log(config, on_log, (void *)recipient);
}

#endif
