/* The runner of the C library, with `event-loop` as its argument for that way to run callbacks.
 * ../README.md lists the commands. */
#define _POSIX_C_SOURCE 200809L
#include <assert.h>
#include <inttypes.h>
#include <poll.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "leasehold.h"

enum { WAIT_MS = 60000, CALLS_MAX = 20000, WORDS_MAX = 8, KEY_BYTES_MAX = 4096 };

typedef struct {
    char name[16];
    uint64_t ticket;
    bool is_answered;
    lh_license *license;
    lh_error *error;
    unsigned changes;
} call;

typedef struct {
    char bytes[KEY_BYTES_MAX];
    size_t size;
} vendor_key;

static call calls[CALLS_MAX];
static vendor_key vendor_keys[WORDS_MAX];
static int vendor_key_count;
static lh_config *config;
static lh_client *client;
static bool uses_event_loop;
/* For the fields that callbacks write. */
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t answered = PTHREAD_COND_INITIALIZER;

static void print_failure(const lh_error *it) {
    switch (it->status) {
    case LH_DENIED:
        printf("denied %s %" PRIu64 " %s %" PRIu64 " %" PRIu64 " %" PRIu64,
               lh_reason_name(it->reason), it->retry_after_ms, it->feature, it->units_in_use,
               it->units_frozen, it->units_entitled);
        if (it->rule != LH_RULE_NONE) printf(" %s", lh_rule_name(it->rule));
        puts("");
        break;
    case LH_CLOSED: puts("closed"); break;
    case LH_CANCELED: puts("canceled"); break;
    case LH_INVALID: printf("invalid %s\n", it->text); break;
    case LH_UNAVAILABLE: printf("unavailable %s\n", it->text); break;
    default: printf("%s %s\n", lh_status_name(it->status), it->text);
    }
}

static void on_log(void *user, lh_level level, const char *text) {
    fprintf(stderr, "%d: %s\n", (int)level, text);
}

static void on_change(void *user, bool is_valid) {
    call *it = user;
    pthread_mutex_lock(&lock);
    assert(is_valid == (it->changes % 2 == 1));
    it->changes++;
    pthread_mutex_unlock(&lock);
}

static void on_answer(void *user, lh_license *license, const lh_error *error) {
    call *it = user;
    pthread_mutex_lock(&lock);
    assert(!it->is_answered && (license == NULL) != (error == NULL));
    it->is_answered = true;
    it->license = license;
    if (error != NULL) it->error = memcpy(malloc(sizeof *error), error, sizeof *error);
    pthread_cond_broadcast(&answered);
    pthread_mutex_unlock(&lock);
}

static void await_callbacks(void) {
    struct pollfd events = {lh_client_event_fd(client), POLLIN, 0};
    if (poll(&events, 1, -1) == 1) lh_client_dispatch(client, 0, NULL);
}

/* The event loop: it runs callbacks until standard input is readable. */
static void await_command(void) {
    struct pollfd sources[] = {{STDIN_FILENO, POLLIN, 0}, {lh_client_event_fd(client), POLLIN, 0}};
    do {
        poll(sources, 2, -1);
        /* The descriptor of a closed client is readable for ever. */
        if (sources[1].revents != 0 && lh_client_dispatch(client, 0, NULL) != LH_OK) return;
    } while (sources[0].revents == 0);
}

static call *named(const char *name) {
    call *it = calls;
    while (it->name[0] != '\0' && strcmp(it->name, name) != 0) it++;
    snprintf(it->name, sizeof it->name, "%s", name);
    return it;
}

/* Cuts `text` at the first `sign`, and returns what follows. */
static char *cut(char *text, char sign) {
    char *rest = strchr(text, sign);
    if (rest != NULL) *rest++ = '\0';
    return rest;
}

static void trust(char **paths) {
    for (vendor_key_count = 0; *paths != NULL; paths++) {
        vendor_key *key = &vendor_keys[vendor_key_count++];
        FILE *file = fopen(*paths, "rb");
        assert(file != NULL);
        key->size = fread(key->bytes, 1, sizeof key->bytes, file);
        fclose(file);
    }
}

#define IS(command) (strcmp(words[0], command) == 0)

static lh_status open_client(char **words, lh_error *error) {
    lh_client_free(client);
    client = NULL;
    lh_config_free(config);
    config = lh_config_new();
    if (IS("open-folder")) {
        lh_config_set_folder(config, words[1], words[2]);
        lh_config_set_state_dir(config, words[3]);
    } else {
        for (char *node = words[1], *next; node != NULL; node = next) {
            next = cut(node, ',');
            const char *site = cut(node, '@');
            lh_config_add_node(config, node, site);
        }
        lh_config_set_site(config, words[2]);
        lh_config_set_deadlines(config, 0, atoi(words[3]), atoi(words[4]));
        if (words[5] != NULL) lh_config_set_tls(config, words[5], words[6], words[7], NULL);
    }
    for (int at = 0; at < vendor_key_count; at++) {
        lh_config_add_vendor_key(config, vendor_keys[at].bytes, vendor_keys[at].size);
    }
    lh_config_set_log(config, on_log, NULL);
    if (uses_event_loop) lh_config_use_event_loop(config);
    return lh_client_open(config, &client, error);
}

static void print_check(void) {
    lh_check *it;
    lh_error error;
    if (lh_client_check(client, &it, &error) != LH_OK) {
        print_failure(&error);
        return;
    }
    const char *vendor = it->is_vendor_verified ? "verified" : "unverified";
    const char *state = it->is_provisional ? "provisional" : "current";
    printf("%s %s %s %s %s", it->address, it->cluster_id, it->site, vendor, state);
    for (size_t at = 0; at < it->feature_count; at++) printf(" %s", it->features[at]);
    puts("");
    lh_check_free(it);
}

static void print_sites(void) {
    lh_sites *all;
    lh_error error;
    if (lh_client_check_sites(client, &all, &error) != LH_OK) {
        print_failure(&error);
        return;
    }
    for (size_t at = 0; at < all->count; at++) {
        printf("%s%s %s", at == 0 ? "" : " ", all->sites[at].name, all->sites[at].reach);
    }
    puts("");
    lh_sites_free(all);
}

static lh_status check_out(call *it, char **words, bool blocks, lh_error *error) {
    const char *tenant = words[3];
    lh_line lines[6];
    size_t count = 0;
    for (char *line = words[2], *next; line != NULL; line = next) {
        next = cut(line, ',');
        lines[count++] = (lh_line){line, atoi(cut(line, '='))};
    }
    it->is_answered = blocks;
    if (IS("optional")) {
        return blocks ? lh_checkout_optional(client, NULL, lines, count, 0, &it->license, error)
                      : lh_checkout_start_optional(client, NULL, lines, count, 0, on_answer, it,
                                                   &it->ticket, error);
    }
    if (tenant != NULL) {
        return blocks ? lh_checkout_for(client, tenant, lines, count, 0, &it->license, error)
                      : lh_checkout_start_for(client, tenant, lines, count, 0, on_answer, it,
                                              &it->ticket, error);
    }
    return blocks ? lh_checkout(client, lines, count, 0, &it->license, error)
                  : lh_checkout_start(client, lines, count, 0, on_answer, it, &it->ticket, error);
}

static lh_status answer(call *it, lh_error *error) {
    while (uses_event_loop && !it->is_answered) await_callbacks();
    pthread_mutex_lock(&lock);
    while (!it->is_answered) pthread_cond_wait(&answered, &lock);
    pthread_mutex_unlock(&lock);
    if (it->error == NULL) return lh_license_watch(it->license, on_change, it, error);
    *error = *it->error;
    free(it->error);
    it->error = NULL;
    return error->status;
}

static void *make_calls(void *times) {
    lh_line line = {"asr.tier1", 1};
    lh_license *license;
    for (int left = *(int *)times; left > 0; left--) {
        assert(lh_checkout(client, &line, 1, 0, &license, NULL) == LH_OK);
        assert(lh_license_report(license, line.feature, 1, 0, 0, NULL) == LH_OK);
        assert(lh_license_checkin_wait(license, WAIT_MS, NULL) == LH_OK);
        lh_license_free(license);
    }
    return NULL;
}

static void crowd(int size, int times) {
    pthread_t *threads = calloc(size, sizeof *threads);
    for (int at = 0; at < size; at++)
        assert(!pthread_create(&threads[at], NULL, make_calls, &times));
    for (int at = 0; at < size; at++) pthread_join(threads[at], NULL);
    free(threads);
}

static void fork_with(lh_license *license) {
    lh_line line = {"asr.tier1", 1};
    int status;
    if (fork() != 0) {
        assert(wait(&status) > 0 && status == 0);
        return;
    }
    assert(!lh_license_is_valid(license));
    assert(lh_license_report(license, line.feature, 1, 0, 0, NULL) == LH_FORKED);
    lh_license_free(license);
    assert(lh_checkout(client, &line, 1, 0, &license, NULL) == LH_FORKED);
    lh_client_free(client);
    assert(lh_client_open(config, &client, NULL) == LH_OK);
    assert(lh_checkout(client, &line, 1, 0, &license, NULL) == LH_OK);
    lh_license_free(license);
    lh_client_free(client);
    /* The child can't free what is the parent's, so it must end without a check for leaks. */
    execlp("true", "true", (char *)NULL);
    abort();
}

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000000000 + now.tv_nsec;
}

/* Returns whether the command is one that only asks. */
static bool print_answer(char **words) {
    if (IS("valid")) {
        puts(lh_license_is_valid(named(words[1])->license) ? "yes" : "no");
    } else if (IS("left")) {
        printf("%" PRIu64 "\n", lh_license_left_ms(named(words[1])->license));
    } else if (IS("eviction")) {
        puts(lh_rule_name(lh_license_eviction(named(words[1])->license)));
    } else if (IS("changes")) {
        pthread_mutex_lock(&lock);
        unsigned changes = named(words[1])->changes;
        pthread_mutex_unlock(&lock);
        printf("valid");
        for (unsigned at = 0; at < changes; at++) printf(at % 2 == 0 ? " lapsed" : " valid");
        puts("");
    } else if (IS("check")) {
        print_check();
    } else if (IS("sites")) {
        print_sites();
    } else if (IS("state")) {
        lh_state it;
        assert(lh_client_state(client, &it, NULL) == LH_OK);
        printf("%s %s %d %d %d\n", it.node, it.site, (int)it.grants, (int)it.denials,
               (int)it.lapses);
    } else if (IS("counts")) {
        lh_counts it;
        assert(lh_client_counts(client, &it, NULL) == LH_OK);
        printf("%d %d %d %d\n", (int)it.asking, (int)it.valid, (int)it.lapsed, (int)it.ending);
    } else if (IS("time-calls")) {
        int64_t began = now_ns();
        crowd(atoi(words[2]), atoi(words[1]));
        printf("%" PRId64 "\n", now_ns() - began);
    } else if (IS("time-valid")) {
        lh_license *license = named(words[1])->license;
        int64_t began = now_ns();
        for (int left = atoi(words[2]); left > 0; left--) assert(lh_license_is_valid(license));
        printf("%" PRId64 "\n", now_ns() - began);
    } else {
        return false;
    }
    return true;
}

static lh_status act(char **words, lh_error *error) {
    if (IS("trust")) return trust(words + 1), LH_OK;
    if (IS("open") || IS("open-folder")) return open_client(words, error);
    if (IS("flush")) return lh_client_flush(client, WAIT_MS, error);
    if (IS("close")) return lh_client_close(client, words[1] ? atoi(words[1]) : WAIT_MS, error);
    if (IS("crowd")) return crowd(atoi(words[1]), 1), LH_OK;
    call *it = named(words[1]);
    if (IS("start")) return check_out(it, words, false, error);
    if (IS("answer")) return answer(it, error);
    if (IS("checkout") || IS("optional")) {
        lh_status status = check_out(it, words, !uses_event_loop, error);
        return status == LH_OK ? answer(it, error) : status;
    }
    if (IS("report")) {
        return lh_license_report(it->license, words[2], atoi(words[3]), atoi(words[4]),
                                 atoi(words[5]), error);
    }
    if (IS("checkin-wait")) return lh_license_checkin_wait(it->license, WAIT_MS, error);
    if (IS("checkin")) return lh_license_checkin(it->license), LH_OK;
    if (IS("cancel")) return lh_checkout_cancel(client, it->ticket), LH_OK;
    assert(IS("fork"));
    return fork_with(it->license), LH_OK;
}

int main(int count, char **arguments) {
    uses_event_loop = count > 1 && strcmp(arguments[1], "event-loop") == 0;
    /* `poll` does not see a command that is in the buffer already. */
    setvbuf(stdin, NULL, _IONBF, 0);
    char line[4096];
    while (fgets(line, sizeof line, stdin) != NULL) {
        cut(line, '\n');
        char *words[WORDS_MAX] = {line};
        for (int at = 1; at < WORDS_MAX && words[at - 1]; at++) words[at] = cut(words[at - 1], ' ');
        lh_error error;
        if (!print_answer(words)) {
            if (act(words, &error) != LH_OK) print_failure(&error);
            else puts(IS("checkout") || IS("optional") || IS("answer") ? "granted" : "ok");
        }
        fflush(stdout);
        if (uses_event_loop) await_command();
    }
    lh_client_free(client);
    for (call *it = calls; it->name[0] != '\0'; it++) lh_license_free(it->license);
    lh_config_free(config);
    return 0;
}
