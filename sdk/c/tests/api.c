/* What only C has: NULL, signals, callbacks that call the library, and memory. The conformance
 * suite tests the rest. The argument is the address of a node that grants everything. */
#define _GNU_SOURCE
#include <assert.h>
#include <dirent.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "leasehold.h"

static const lh_line LINE = {"asr.tier1", 1};
static const char *address;

/* AddressSanitizer has its own `malloc`. */
static __thread unsigned long allocations;
#ifndef __SANITIZE_ADDRESS__
void *__libc_malloc(size_t size);
void *malloc(size_t size) {
    allocations++;
    return __libc_malloc(size);
}
#endif

/* The function of glibc takes the loader's lock, which is held while a plug-in's constructor or
 * destructor waits for the library. So the library must never call it. */
int __cxa_thread_atexit_impl(void (*destructor)(void *), void *value, void *library) {
    fputs("the library has registered a thread-local destructor with the loader\n", stderr);
    abort();
}

static lh_client *open_client(const char *node, bool uses_event_loop) {
    lh_config *config = lh_config_new();
    lh_config_add_node(config, node, NULL);
    lh_config_set_deadlines(config, 30000, 30000, 60000);
    if (uses_event_loop) lh_config_use_event_loop(config);
    lh_client *client;
    assert(lh_client_open(config, &client, NULL) == LH_OK);
    lh_config_free(config);
    return client;
}

static lh_license *check_out(lh_client *client) {
    lh_license *license;
    assert(lh_checkout(client, &LINE, 1, 0, &license, NULL) == LH_OK);
    return license;
}

static lh_error error;
#define REFUSES(call, words) assert((call) == LH_INVALID && strstr(error.text, words) != NULL)

static void a_mistake_is_an_error_that_names_it(void) {
    lh_config *config = lh_config_new();
    lh_client *client;
    lh_license *license;
    REFUSES(lh_client_open(NULL, &client, &error), "`config` is NULL");
    REFUSES(lh_client_open(config, &client, &error), "no node");
    lh_config_add_node(config, address, NULL);
    lh_config_set_engine_version(config, "acme-14.1");
    REFUSES(lh_client_open(config, &client, &error), "engine version `acme-14.1`");
    lh_config_set_tls(config, NULL, "engine.pem", "engine-key.pem", NULL);
    REFUSES(lh_client_open(config, &client, &error), "`ca` is NULL");
    lh_config_free(config);
    assert(client == NULL);
    REFUSES(lh_checkout(client, &LINE, 1, 0, &license, &error), "`client` is NULL");
    REFUSES(lh_license_report(license, "asr.tier1", 1, 0, 0, &error), "`license` is NULL");
    assert(!lh_license_is_valid(NULL) && lh_client_event_fd(NULL) == -1);
    lh_config_add_node(NULL, NULL, NULL);
    lh_license_free(NULL);
    lh_client_free(NULL);

    client = open_client(address, false);
    static char long_name[100000];
    memset(long_name, 'x', sizeof long_name - 1);
    lh_line lines[] = {{NULL, 1}, {"\xff", 1}, {"ASR", 1}, {long_name, 1}};
    const char *words[] = {"`feature` is NULL", "not UTF-8", "ASR", "feature"};
    for (int at = 0; at < 4; at++)
        REFUSES(lh_checkout(client, &lines[at], 1, 0, &license, &error), words[at]);
    REFUSES(lh_checkout(client, NULL, 1, 0, &license, &error), "`lines` is NULL");
    REFUSES(lh_checkout(client, &LINE, 0, 0, &license, &error), "expected 1 to 6");
    REFUSES(lh_checkout(client, &LINE, (size_t)-1, 0, &license, &error), "`count`");
    REFUSES(lh_checkout(client, &LINE, 1, 60001, &license, &error), "expected 0 to 60000");
    REFUSES(lh_checkout_start(client, &LINE, 1, 0, NULL, NULL, NULL, &error), "`on_answer`");
    REFUSES(lh_client_dispatch(client, 0, &error), "lh_config_use_event_loop");
    license = check_out(client);
    REFUSES(lh_license_report(license, "asr.tier1", (uint64_t)-1, 0, 0, &error), "out of range");
    lh_client_free(client);
    assert(!lh_license_is_valid(license));
    assert(lh_license_report(license, "asr.tier1", 1, 0, 0, NULL) == LH_CLOSED);
    lh_license_free(license);
}

static void no_error_shows_a_key(void) {
    const char key[] = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n-----END PRIVATE KEY-----\n";
    lh_config *config = lh_config_new();
    lh_client *client;
    lh_config_add_node(config, address, NULL);
    lh_config_set_tls(config, key, key, key, NULL);
    REFUSES(lh_client_open(config, &client, &error), "looks like the file's contents");
    assert(strstr(error.text, "c2VjcmV0") == NULL);
    lh_config_set_tls_pem(config, key, strlen(key), NULL, 0, NULL, 0, NULL);
    REFUSES(lh_client_open(config, &client, &error), "<CA given as bytes>");
    assert(strstr(error.text, "c2VjcmV0") == NULL);
    lh_config_set_tls_pem(config, key, (size_t)-1, NULL, 0, NULL, 0, NULL);
    REFUSES(lh_client_open(config, &client, &error), "`ca_size`");
    lh_config_free(config);
}

static void a_vendor_key_that_can_not_be_used_keeps_the_client_from_opening(void) {
    const char key[] = "-----BEGIN PUBLIC KEY-----\n"
                       "MCowBQYDK2VwAyEA1xfBPCzWgFRYx8XB+ZBogd1gi5SSQnt78tXMBG1Zl8I=\n"
                       "-----END PUBLIC KEY-----\n";
    struct {
        const char *key;
        size_t size;
        const char *words;
    } cases[] = {
        {NULL, 32, "vendor key 1"},
        {key, 0, "vendor key 1"},
        {key, sizeof(char *), "vendor key 1"},
        {key, (size_t)-1, "`key_size`"},
        /* These keys are good, with or without the zero byte, but the client has no CA. */
        {key, strlen(key), "TLS"},
        {key, sizeof key, "TLS"},
    };
    for (size_t at = 0; at < sizeof cases / sizeof *cases; at++) {
        lh_config *config = lh_config_new();
        lh_client *client;
        lh_config_add_node(config, address, NULL);
        lh_config_add_vendor_key(config, cases[at].key, cases[at].size);
        REFUSES(lh_client_open(config, &client, &error), cases[at].words);
        lh_config_add_vendor_key(config, key, strlen(key));
        REFUSES(lh_client_open(config, &client, &error), cases[at].words);
        lh_config_free(config);
    }
}

static void the_result_of_a_check_outlives_its_client(void) {
    lh_client *client = open_client(address, false);
    lh_check *check;
    REFUSES(lh_client_check(client, NULL, &error), "`check` is NULL");
    assert(lh_client_check(client, &check, NULL) == LH_OK);
    lh_client_free(client);
    assert(strcmp(check->address, address) == 0 && !check->is_vendor_verified);
    assert(check->feature_count > 0 && strcmp(check->features[0], LINE.feature) == 0);
    lh_check_free(check);
    REFUSES(lh_client_check(NULL, &check, &error), "`client` is NULL");
    assert(check == NULL);
    lh_check_free(check);
}

static void names_fit_the_header(void) {
    assert(lh_abi_version() == LH_ABI_VERSION && strchr(lh_version(), '.') != NULL);
    assert(strcmp(lh_status_name(LH_INTERNAL), "INTERNAL") == 0);
    assert(strcmp(lh_status_name((lh_status)99), "UNKNOWN") == 0);
    assert(strcmp(lh_reason_name(LH_REASON_BAD_REQUEST), "BAD_REQUEST") == 0);
    assert(sizeof(lh_error) == 656);
}

static void asking_whether_a_license_is_valid_does_not_allocate(void) {
    lh_client *client = open_client(address, false);
    lh_license *license = check_out(client);
    unsigned long before = allocations;
    assert(lh_license_is_valid(license) && lh_license_left_ms(license) > 0);
    assert(allocations == before);
    lh_license_free(license);
    lh_client_free(client);
}

static void the_threads_of_the_library_take_no_signal(void) {
    lh_client *client = open_client(address, false);
    lh_license_free(check_out(client));
    DIR *threads = opendir("/proc/self/task");
    int seen = 0;
    for (struct dirent *thread; (thread = readdir(threads)) != NULL;) {
        char path[300], status[4096] = "";
        snprintf(path, sizeof path, "/proc/self/task/%s/status", thread->d_name);
        FILE *file = fopen(path, "r");
        if (file == NULL) continue;
        if (fread(status, 1, sizeof status - 1, file) > 0 && strstr(status, "Name:\tlh-")) {
            unsigned long long blocked = strtoull(strstr(status, "SigBlk:") + 7, NULL, 16);
            assert(blocked >> (SIGPIPE - 1) & blocked >> (SIGTERM - 1) & 1);
            seen++;
        }
        fclose(file);
    }
    closedir(threads);
    sigset_t own;
    pthread_sigmask(SIG_BLOCK, NULL, &own);
    assert(seen > 0 && !sigismember(&own, SIGTERM));
    lh_client_free(client);
}

static sem_t freed;

static void use_and_free_everything(void *client, lh_license *license, const lh_error *failure) {
    assert(failure == NULL);
    lh_license_free(check_out(client));
    lh_license_free(license);
    lh_client_free(client);
    sem_post(&freed);
}

static void a_callback_may_call_any_function(bool uses_event_loop) {
    lh_client *client = open_client(address, uses_event_loop);
    sem_init(&freed, 0, 0);
    assert(!lh_checkout_start(client, &LINE, 1, 0, use_and_free_everything, client, NULL, NULL));
    if (uses_event_loop) assert(lh_client_dispatch(client, 60000, NULL) == LH_CLOSED);
    sem_wait(&freed);
}

static void count_answer(void *answers, lh_license *license, const lh_error *failure) {
    assert(license != NULL || failure->status == LH_CLOSED || failure->status == LH_CANCELED);
    lh_license_free(license);
    ++*(int *)answers;
}

static void each_started_checkout_is_answered_once_before_close_returns(bool uses_event_loop) {
    lh_client *client = open_client(address, uses_event_loop);
    int answers[100] = {0};
    for (int at = 0; at < 100; at++) {
        uint64_t ticket;
        assert(!lh_checkout_start(client, &LINE, 1, 0, count_answer, &answers[at], &ticket, NULL));
        if (at % 3 == 0) lh_checkout_cancel(client, ticket);
    }
    assert(lh_client_close(client, 60000, NULL) == LH_OK);
    for (int at = 0; at < 100; at++) assert(answers[at] == 1);
    lh_client_free(client);
}

static void post_answer(void *answered, lh_license *license, const lh_error *failure) {
    assert(failure == NULL);
    lh_license_free(license);
    sem_post(answered);
}

/* Returns the status of a checkout in a child process, which then frees the client. */
static lh_status check_out_in_child(lh_client *client, bool uses_event_loop) {
    if (fork() != 0) {
        int status;
        assert(wait(&status) > 0 && WIFEXITED(status));
        return (lh_status)WEXITSTATUS(status);
    }
    sem_t answered;
    sem_init(&answered, 0, 0);
    lh_status status = lh_checkout_start(client, &LINE, 1, 0, post_answer, &answered, NULL, NULL);
    if (status == LH_OK) {
        if (uses_event_loop) {
            while (sem_trywait(&answered) != 0) assert(!lh_client_dispatch(client, 60000, NULL));
        } else {
            sem_wait(&answered);
        }
        assert(lh_client_close(client, 60000, NULL) == LH_OK);
    }
    lh_client_free(client);
    /* The child can't free what is the parent's, so it must end without a check for leaks. */
    char command[16];
    snprintf(command, sizeof command, "exit %d", status);
    execlp("sh", "sh", "-c", command, (char *)NULL);
    abort();
}

static void a_child_may_use_a_client_until_the_parent_does(bool uses_event_loop) {
    lh_client *client = open_client(address, uses_event_loop);
    lh_counts counts;
    assert(!lh_client_counts(client, &counts, NULL) && !lh_client_flush(client, 0, NULL));
    assert(check_out_in_child(client, uses_event_loop) == LH_OK);
    lh_license_free(check_out(client));
    assert(check_out_in_child(client, uses_event_loop) == LH_FORKED);
    lh_client_free(client);
}

int main(int count, char **arguments) {
    assert(count == 2);
    address = arguments[1];
    names_fit_the_header();
    a_mistake_is_an_error_that_names_it();
    no_error_shows_a_key();
    a_vendor_key_that_can_not_be_used_keeps_the_client_from_opening();
    the_result_of_a_check_outlives_its_client();
    asking_whether_a_license_is_valid_does_not_allocate();
    the_threads_of_the_library_take_no_signal();
    for (int uses_event_loop = 0; uses_event_loop < 2; uses_event_loop++) {
        a_callback_may_call_any_function(uses_event_loop);
        each_started_checkout_is_answered_once_before_close_returns(uses_event_loop);
        a_child_may_use_a_client_until_the_parent_does(uses_event_loop);
    }
    return 0;
}
