/* The Node-API addon between index.js and the C library. native.js lists its functions.
 *
 * index.js validates all arguments, and never uses a handle that it has freed. The addon keeps no
 * JavaScript value outside of a client, and returns failures as plain objects. So any number of
 * workers and copies of index.js can share it, each with its own LeaseholdError.
 *
 * The event loop polls the library's descriptor, and passes events to the client's listener as
 * (id, ...values). When the environment ends, as that of a terminated worker does, a clean-up hook
 * closes and frees the client without running JavaScript. */
#define _GNU_SOURCE
#include <node_api.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <uv.h>

#include "settings.h"
#include "shutdown.h"
#include "values.h"

typedef struct client {
    /* NULL once the client is released. */
    lh_client *handle;
    shutdown_entry shutdown;
    napi_env env;
    napi_ref listener;
    napi_async_context context;
    napi_async_cleanup_hook_handle cleanup_hook;
    uv_poll_t events;
    /* Signals that a job is done. It keeps the event loop alive while `pending` is not 0. */
    uv_async_t job_done;
    /* Checkouts and jobs whose result the listener has not got yet. */
    size_t pending;
    LIST_HEAD(, license) licenses;
    LIST_HEAD(, job) jobs;
} client;

typedef struct license {
    lh_license *handle;
    client *owner;
    LIST_ENTRY(license) link;
} license;

typedef enum job_kind { JOB_FLUSH, JOB_CHECK, JOB_CHECK_SITES, JOB_CHECKIN } job_kind;

/* A blocking call, on a thread of its own. In Node's pool, four of them would stall the program's
 * file access while no node answers, and a process or worker could not end before they return. */
typedef struct job {
    client *owner;
    job_kind kind;
    /* The license that JOB_CHECKIN checks in and frees. */
    lh_license *license;
    /* The results of JOB_CHECK and JOB_CHECK_SITES. */
    lh_check *check;
    lh_sites *sites;
    uint32_t timeout_ms;
    void *id;
    pthread_t thread;
    atomic_bool is_done;
    lh_status status;
    lh_error error;
    LIST_ENTRY(job) link;
} job;

/* The client whose listener this thread may call. Callbacks that run while it is NULL come from
 * closing a client at the end of its environment or process. */
static _Thread_local client *dispatching;

/* ---- Arguments and failures ---- */

/* Every function that JavaScript calls begins with this. */
static void get_arguments(napi_env env, napi_callback_info info, size_t count, napi_value *values) {
    shutdown_park_if_dying();
    napi_get_cb_info(env, info, &count, values, NULL, NULL);
}

static napi_value new_failure(napi_env env, const lh_error *error) {
    shutdown_park_if_dying();
    napi_value it = NULL;
    napi_create_object(env, &it);
    napi_set_named_property(env, it, "code", new_string(env, lh_status_name(error->status)));
    napi_set_named_property(env, it, "text", new_string(env, error->text));
    napi_set_named_property(env, it, "reason", new_string(env, lh_reason_name(error->reason)));
    napi_set_named_property(env, it, "retryAfterMs", new_number(env, error->retry_after_ms));
    napi_set_named_property(env, it, "feature", new_string(env, error->feature));
    napi_set_named_property(env, it, "unitsInUse", new_number(env, error->units_in_use));
    napi_set_named_property(env, it, "unitsFrozen", new_number(env, error->units_frozen));
    napi_set_named_property(env, it, "unitsEntitled", new_number(env, error->units_entitled));
    if (error->rule != LH_RULE_NONE)
        napi_set_named_property(env, it, "rule", new_string(env, lh_rule_name(error->rule)));
    return it;
}

static napi_value new_internal_failure(napi_env env, const char *action, const char *cause) {
    lh_error error = {.status = LH_INTERNAL};
    snprintf(error.text, sizeof error.text, "the client can't %s: %s", action, cause);
    return new_failure(env, &error);
}

/* ---- Events ---- */

static void add_pending(client *self) {
    if (self->pending++ == 0) uv_ref((uv_handle_t *)&self->job_done);
}

static void remove_pending(client *self) {
    if (--self->pending == 0) uv_unref((uv_handle_t *)&self->job_done);
}

/* Calls the listener. `first` is NULL for no values, and `second` for one. The call fails only in a
 * worker that is being terminated, whose clean-up hook then frees the license of a lost event. */
static void emit(client *self, void *id, napi_value first, napi_value second) {
    napi_env env = self->env;
    napi_value listener = NULL, receiver = NULL;
    napi_value arguments[] = {new_number(env, (uintptr_t)id), first, second};
    napi_get_reference_value(env, self->listener, &listener);
    napi_get_undefined(env, &receiver);
    napi_call_function(env, receiver, listener, second ? 3 : first ? 2 : 1, arguments, NULL);
}

static void on_answer(void *id, lh_license *granted, const lh_error *error) {
    client *self = dispatching;
    if (!self) {
        lh_license_free(granted);
        return;
    }
    remove_pending(self);
    if (error) {
        emit(self, id, new_failure(self->env, error), NULL);
        return;
    }
    license *held = allocate(1, sizeof *held);
    *held = (license){.handle = granted, .owner = self};
    LIST_INSERT_HEAD(&self->licenses, held, link);
    emit(self, id, new_handle(self->env, held), NULL);
}

static void on_change(void *id, bool is_valid) {
    client *self = dispatching;
    if (self) emit(self, id, new_boolean(self->env, is_valid), NULL);
}

static void on_log(void *id, lh_level level, const char *text) {
    client *self = dispatching;
    if (self) emit(self, id, new_number(self->env, level), new_string(self->env, text));
}

static napi_value new_sites(napi_env env, const lh_sites *found) {
    napi_value sites = NULL;
    napi_create_array(env, &sites);
    for (uint32_t index = 0; index < found->count; index++) {
        const lh_site *site = &found->sites[index];
        napi_value it = NULL;
        napi_create_object(env, &it);
        napi_set_named_property(env, it, "site", new_string(env, site->name));
        napi_set_named_property(env, it, "reach", new_string(env, site->reach));
        napi_set_named_property(env, it, "detail", new_string(env, site->detail));
        napi_set_element(env, sites, index, it);
    }
    return sites;
}

/* A failure, the result of a check, or NULL. */
static napi_value new_job_result(napi_env env, const job *done) {
    if (done->status != LH_OK) return new_failure(env, &done->error);
    if (done->sites) return new_sites(env, done->sites);
    const lh_check *check = done->check;
    if (!check) return NULL;
    napi_value it = NULL, features = NULL;
    napi_create_array(env, &features);
    for (uint32_t index = 0; index < check->feature_count; index++)
        napi_set_element(env, features, index, new_string(env, check->features[index]));
    napi_create_object(env, &it);
    napi_set_named_property(env, it, "address", new_string(env, check->address));
    napi_set_named_property(env, it, "clusterId", new_string(env, check->cluster_id));
    napi_set_named_property(env, it, "site", new_string(env, check->site));
    napi_set_named_property(env, it, "isVendorVerified",
                            new_boolean(env, check->is_vendor_verified));
    napi_set_named_property(env, it, "features", features);
    napi_set_named_property(env, it, "isProvisional", new_boolean(env, check->is_provisional));
    return it;
}

/* Joins the jobs that are done, or all of them. */
static void finish_jobs(client *self, bool waits_for_all) {
    for (job *it = LIST_FIRST(&self->jobs), *next; it; it = next) {
        next = LIST_NEXT(it, link);
        if (!waits_for_all && !atomic_load(&it->is_done)) continue;
        pthread_join(it->thread, NULL);
        LIST_REMOVE(it, link);
        remove_pending(self);
        if (dispatching) emit(self, it->id, new_job_result(self->env, it), NULL);
        lh_check_free(it->check);
        lh_sites_free(it->sites);
        free(it);
    }
}

/* Passes all due events to the listener, which only settles promises and queues microtasks. The
 * program's own code runs when the callback scope closes, and may free the client. */
static void dispatch(client *self) {
    /* A job's signal can arrive after the client was released. */
    if (!self->handle) return;
    shutdown_park_if_dying();
    napi_env env = self->env;
    napi_handle_scope handles;
    napi_callback_scope callbacks;
    napi_open_handle_scope(env, &handles);
    napi_open_callback_scope(env, NULL, self->context, &callbacks);
    dispatching = self;
    /* The descriptor of a closed client stays readable. */
    if (lh_client_dispatch(self->handle, 0, NULL) != LH_OK) uv_poll_stop(&self->events);
    finish_jobs(self, false);
    dispatching = NULL;
    napi_close_callback_scope(env, callbacks);
    napi_close_handle_scope(env, handles);
}

static void on_readable(uv_poll_t *events, int status, int flags) {
    dispatch(events->data);
}

static void on_job_done(uv_async_t *job_done) {
    dispatch(job_done->data);
}

static void *run_job(void *argument) {
    job *it = argument;
    lh_client *handle = it->owner->handle;
    switch (it->kind) {
    case JOB_FLUSH: it->status = lh_client_flush(handle, it->timeout_ms, &it->error); break;
    case JOB_CHECK: it->status = lh_client_check(handle, &it->check, &it->error); break;
    case JOB_CHECK_SITES: it->status = lh_client_check_sites(handle, &it->sites, &it->error); break;
    case JOB_CHECKIN:
        it->status = lh_license_checkin_wait(it->license, it->timeout_ms, &it->error);
        break;
    }
    lh_license_free(it->license);
    atomic_store(&it->is_done, true);
    uv_async_send(&it->owner->job_done);
    return NULL;
}

/* Takes `license`, also if it fails. */
static napi_value start_job(client *self, job_kind kind, lh_license *license, uint32_t timeout_ms,
                            void *id) {
    job *it = allocate(1, sizeof *it);
    *it =
        (job){.owner = self, .kind = kind, .license = license, .timeout_ms = timeout_ms, .id = id};
    int status = spawn_without_signals(&it->thread, run_job, it);
    if (status != 0) {
        lh_license_free(license);
        free(it);
        return new_internal_failure(self->env, "start a thread", strerror(status));
    }
    LIST_INSERT_HEAD(&self->jobs, it, link);
    add_pending(self);
    return NULL;
}

/* ---- Licenses ---- */

/* Frees the wrapper, and returns the library's license. */
static lh_license *unwrap(license *held) {
    lh_license *handle = held->handle;
    LIST_REMOVE(held, link);
    free(held);
    return handle;
}

static lh_license *get_license(napi_env env, napi_value value) {
    license *held = get_handle(env, value);
    return held ? held->handle : NULL;
}

static napi_value license_is_valid(napi_env env, napi_callback_info info) {
    napi_value args[1];
    get_arguments(env, info, 1, args);
    return new_boolean(env, lh_license_is_valid(get_license(env, args[0])));
}

static napi_value license_left_ms(napi_env env, napi_callback_info info) {
    napi_value args[1];
    get_arguments(env, info, 1, args);
    return new_number(env, lh_license_left_ms(get_license(env, args[0])));
}

static napi_value license_eviction(napi_env env, napi_callback_info info) {
    napi_value args[1];
    get_arguments(env, info, 1, args);
    lh_rule rule = lh_license_eviction(get_license(env, args[0]));
    return rule == LH_RULE_NONE ? NULL : new_string(env, lh_rule_name(rule));
}

static napi_value license_watch(napi_env env, napi_callback_info info) {
    napi_value args[2];
    get_arguments(env, info, 2, args);
    lh_error error;
    lh_status status =
        lh_license_watch(get_license(env, args[0]), on_change, get_id(env, args[1]), &error);
    return status == LH_OK ? NULL : new_failure(env, &error);
}

static napi_value license_report(napi_env env, napi_callback_info info) {
    napi_value args[5];
    get_arguments(env, info, 5, args);
    char *feature = get_string(env, args[1]);
    lh_error error;
    lh_status status =
        lh_license_report(get_license(env, args[0]), feature, get_integer(env, args[2]),
                          get_integer(env, args[3]), get_integer(env, args[4]), &error);
    free(feature);
    return status == LH_OK ? NULL : new_failure(env, &error);
}

static napi_value license_checkin_and_wait(napi_env env, napi_callback_info info) {
    napi_value args[3];
    get_arguments(env, info, 3, args);
    license *held = get_handle(env, args[0]);
    client *owner = held->owner;
    return start_job(owner, JOB_CHECKIN, unwrap(held), get_integer(env, args[1]),
                     get_id(env, args[2]));
}

static napi_value license_free(napi_env env, napi_callback_info info) {
    napi_value args[1];
    get_arguments(env, info, 1, args);
    license *held = get_handle(env, args[0]);
    if (held) lh_license_free(unwrap(held));
    return NULL;
}

/* ---- Clients ---- */

static void on_job_done_closed(uv_handle_t *job_done) {
    client *self = job_done->data;
    napi_delete_reference(self->env, self->listener);
    napi_async_destroy(self->env, self->context);
    napi_remove_async_cleanup_hook(self->cleanup_hook);
    free(self);
}

static void on_events_closed(uv_handle_t *events) {
    client *self = events->data;
    uv_close((uv_handle_t *)&self->job_done, on_job_done_closed);
}

/* Closes the client if it is open, and frees it with its licenses. The memory goes once the event
 * loop has closed both handles. */
static void release(client *self) {
    if (!self->handle) return;
    shutdown_close(self->handle);
    finish_jobs(self, true);
    while (!LIST_EMPTY(&self->licenses)) lh_license_free(unwrap(LIST_FIRST(&self->licenses)));
    shutdown_unregister(&self->shutdown);
    /* Stop polling before the library closes the descriptor. */
    uv_close((uv_handle_t *)&self->events, on_events_closed);
    lh_client_free(self->handle);
    self->handle = NULL;
}

static void on_environment_end(napi_async_cleanup_hook_handle hook, void *self) {
    release(self);
}

/* Adds the client's handles to the event loop. Returns 0, or an error code of libuv. */
static int attach_to_loop(client *self) {
    uv_loop_t *loop = NULL;
    napi_get_uv_event_loop(self->env, &loop);
    int status = uv_poll_init(loop, &self->events, lh_client_event_fd(self->handle));
    if (status != 0) return status;
    /* This can't fail, because all async handles share a descriptor that the loop has already. */
    uv_async_init(loop, &self->job_done, on_job_done);
    self->events.data = self->job_done.data = self;
    uv_poll_start(&self->events, UV_READABLE, on_readable);
    uv_unref((uv_handle_t *)&self->events);
    uv_unref((uv_handle_t *)&self->job_done);
    return 0;
}

static napi_value client_open(napi_env env, napi_callback_info info) {
    napi_value args[3];
    get_arguments(env, info, 3, args);
    lh_config *config = new_config(env, args[0]);
    lh_config_set_log(config, on_log, get_id(env, args[2]));
    lh_client *handle;
    lh_error error;
    lh_status status = lh_client_open(config, &handle, &error);
    lh_config_free(config);
    if (status != LH_OK) return new_failure(env, &error);

    client *self = allocate(1, sizeof *self);
    *self = (client){.handle = handle, .shutdown.client = handle, .env = env};
    int loop_status = attach_to_loop(self);
    if (loop_status != 0) {
        lh_client_free(handle);
        free(self);
        return new_internal_failure(env, "use the event loop", uv_strerror(loop_status));
    }
    napi_create_reference(env, args[1], 1, &self->listener);
    napi_async_init(env, NULL, new_string(env, "LeaseholdClient"), &self->context);
    napi_add_async_cleanup_hook(env, on_environment_end, self, &self->cleanup_hook);
    shutdown_register(&self->shutdown);
    return new_handle(env, self);
}

static napi_value client_check(napi_env env, napi_callback_info info) {
    napi_value args[2];
    get_arguments(env, info, 2, args);
    return start_job(get_handle(env, args[0]), JOB_CHECK, NULL, 0, get_id(env, args[1]));
}

static napi_value client_check_sites(napi_env env, napi_callback_info info) {
    napi_value args[2];
    get_arguments(env, info, 2, args);
    return start_job(get_handle(env, args[0]), JOB_CHECK_SITES, NULL, 0, get_id(env, args[1]));
}

static napi_value client_checkout(napi_env env, napi_callback_info info) {
    napi_value args[6];
    get_arguments(env, info, 6, args);
    client *self = get_handle(env, args[0]);
    uint32_t count = get_length(env, args[1]);
    lh_line *lines = allocate(count, sizeof *lines);
    for (uint32_t index = 0; index < count; index++) {
        napi_value line = get_element(env, args[1], index);
        lines[index].feature = get_string(env, get_field(env, line, "feature"));
        lines[index].units = get_integer(env, get_field(env, line, "units"));
    }
    char *tenant = get_string(env, args[4]);
    uint64_t ticket;
    lh_error error;
    bool is_optional = false;
    napi_get_value_bool(env, args[5], &is_optional);
    lh_status status = (is_optional ? lh_checkout_start_optional : lh_checkout_start_for)(
        self->handle, tenant, lines, count, get_integer(env, args[2]), on_answer,
        get_id(env, args[3]), &ticket, &error);
    for (uint32_t index = 0; index < count; index++) free((char *)lines[index].feature);
    free(lines);
    free(tenant);
    if (status != LH_OK) return new_failure(env, &error);
    add_pending(self);
    return new_number(env, ticket);
}

static napi_value client_cancel(napi_env env, napi_callback_info info) {
    napi_value args[2];
    get_arguments(env, info, 2, args);
    client *self = get_handle(env, args[0]);
    lh_checkout_cancel(self->handle, get_integer(env, args[1]));
    return NULL;
}

static napi_value client_counts(napi_env env, napi_callback_info info) {
    napi_value args[2];
    get_arguments(env, info, 2, args);
    client *self = get_handle(env, args[0]);
    lh_counts counts;
    lh_error error;
    if (lh_client_counts(self->handle, &counts, &error) != LH_OK) return new_failure(env, &error);
    napi_set_named_property(env, args[1], "asking", new_number(env, counts.asking));
    napi_set_named_property(env, args[1], "valid", new_number(env, counts.valid));
    napi_set_named_property(env, args[1], "lapsed", new_number(env, counts.lapsed));
    napi_set_named_property(env, args[1], "ending", new_number(env, counts.ending));
    return NULL;
}

static napi_value client_state(napi_env env, napi_callback_info info) {
    napi_value args[2];
    get_arguments(env, info, 2, args);
    client *self = get_handle(env, args[0]);
    lh_state state;
    lh_error error;
    if (lh_client_state(self->handle, &state, &error) != LH_OK) return new_failure(env, &error);
    napi_set_named_property(env, args[1], "node", new_string(env, state.node));
    napi_set_named_property(env, args[1], "site", new_string(env, state.site));
    napi_set_named_property(env, args[1], "grants", new_number(env, state.grants));
    napi_set_named_property(env, args[1], "denials", new_number(env, state.denials));
    napi_set_named_property(env, args[1], "lapses", new_number(env, state.lapses));
    return NULL;
}

static napi_value client_flush(napi_env env, napi_callback_info info) {
    napi_value args[3];
    get_arguments(env, info, 3, args);
    client *self = get_handle(env, args[0]);
    return start_job(self, JOB_FLUSH, NULL, get_integer(env, args[1]), get_id(env, args[2]));
}

static napi_value client_close(napi_env env, napi_callback_info info) {
    napi_value args[2];
    get_arguments(env, info, 2, args);
    client *self = get_handle(env, args[0]);
    lh_error error;
    dispatching = self;
    lh_status status = lh_client_close(self->handle, get_integer(env, args[1]), &error);
    finish_jobs(self, true);
    dispatching = NULL;
    return status == LH_OK ? NULL : new_failure(env, &error);
}

static napi_value client_free(napi_env env, napi_callback_info info) {
    napi_value args[1];
    get_arguments(env, info, 1, args);
    release(get_handle(env, args[0]));
    return NULL;
}

static napi_value intercept_signals(napi_env env, napi_callback_info info) {
    shutdown_intercept_signals();
    return NULL;
}

NAPI_MODULE_INIT() {
    const napi_property_descriptor functions[] = {
        {"clientOpen", .method = client_open},
        {"clientCheck", .method = client_check},
        {"clientCheckSites", .method = client_check_sites},
        {"clientCheckout", .method = client_checkout},
        {"clientCancel", .method = client_cancel},
        {"clientCounts", .method = client_counts},
        {"clientState", .method = client_state},
        {"clientFlush", .method = client_flush},
        {"clientClose", .method = client_close},
        {"clientFree", .method = client_free},
        {"licenseIsValid", .method = license_is_valid},
        {"licenseLeftMs", .method = license_left_ms},
        {"licenseEviction", .method = license_eviction},
        {"licenseWatch", .method = license_watch},
        {"licenseReport", .method = license_report},
        {"licenseCheckinAndWait", .method = license_checkin_and_wait},
        {"licenseFree", .method = license_free},
        {"interceptSignals", .method = intercept_signals},
    };
    napi_define_properties(env, exports, sizeof functions / sizeof *functions, functions);
    return exports;
}
