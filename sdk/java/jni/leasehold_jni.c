/* The native methods of leasehold.sdk.Native. Texts are arrays of UTF-8 with a zero at the end.
 *
 * Each class loader has its own copy of this library, which the JVM unloads with the class loader.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <jni.h>
#include <link.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "leasehold.h"

#define NATIVE(type, name) JNIEXPORT type JNICALL Java_leasehold_sdk_Native_##name
/* The parameter `owner` keeps the Java object reachable, so that its handle is not freed. */
#define WITH_HANDLE JNIEnv *env, jclass class, jobject owner, jlong handle
#define HANDLE(field) (((struct handle *)(intptr_t)handle)->field)

/* The functions of the C library. The linker would bind them to the first library with its soname
 * that the process has loaded, which may be that of another jar. So `bind` looks them up. */
/* clang-format off */
#define FOR_EACH_FUNCTION(X) \
    X(abi_version) X(version) X(reason_name) X(rule_name) \
    X(config_new) X(config_free) X(config_add_node) X(config_set_site) X(config_set_tls) \
    X(config_set_tls_pem) X(config_set_deadlines) X(config_set_learns_nodes) \
    X(config_set_build_date) X(config_set_engine_version) X(config_add_vendor_key) \
    X(config_set_log) X(config_use_event_loop) X(client_check) X(check_free) \
    X(client_open) X(client_flush) X(client_close) X(client_free) X(client_counts) \
    X(client_dispatch) X(checkout_for) X(checkout_start_for) X(checkout_cancel) \
    X(config_set_folder) X(config_set_state_dir) X(client_check_sites) X(sites_free) \
    X(client_state) X(checkout_optional) X(checkout_start_optional) \
    X(license_is_valid) X(license_left_ms) X(license_watch) X(license_report) \
    X(license_checkin) X(license_checkin_wait) X(license_eviction) X(license_free)
#define DECLARE(name) __typeof__(lh_##name) *name;
static struct { FOR_EACH_FUNCTION(DECLARE) } lh;
/* clang-format on */

static JavaVM *vm;
/* A strong reference would keep the class loader alive for ever. The class can't be collected while
 * this is used, because one of its native methods runs then. */
static jweak native_class;
static jmethodID failure_method, checked_method, answer_method, change_method, log_method;

/* ---- Handles ---- */

/* A client or a license that Java holds. All are in a circular list, because the Java code that
 * frees them can't run when its class loader is collected. */
struct handle {
    lh_client *client;
    lh_license *license;
    struct handle *previous, *next;
};

static struct handle handles = {NULL, NULL, &handles, &handles};
static pthread_mutex_t handles_lock = PTHREAD_MUTEX_INITIALIZER;

/* 0 if both are NULL. */
static jlong new_handle(lh_client *client, lh_license *license) {
    if (client == NULL && license == NULL) return 0;
    struct handle *handle = malloc(sizeof *handle);
    /* Without memory, the C library ends the process, too. */
    if (handle == NULL) abort();
    pthread_mutex_lock(&handles_lock);
    *handle = (struct handle){client, license, &handles, handles.next};
    handles.next->previous = handle;
    handles.next = handle;
    pthread_mutex_unlock(&handles_lock);
    return (jlong)(intptr_t)handle;
}

static void free_handle(struct handle *handle) {
    pthread_mutex_lock(&handles_lock);
    handle->previous->next = handle->next;
    handle->next->previous = handle->previous;
    pthread_mutex_unlock(&handles_lock);
    if (handle->license != NULL) lh.license_free(handle->license);
    if (handle->client != NULL) lh.client_free(handle->client);
    free(handle);
}

/* ---- Loading and unloading ---- */

JNIEXPORT jint JNICALL JNI_OnLoad(JavaVM *loading, void *reserved) {
    JNIEnv *env;
    vm = loading;
    if ((*vm)->GetEnv(vm, (void **)&env, JNI_VERSION_1_8) != JNI_OK) return JNI_ERR;
    jclass class = (*env)->FindClass(env, "leasehold/sdk/Native");
    if (class == NULL) return JNI_ERR;
    native_class = (*env)->NewWeakGlobalRef(env, class);
    if (native_class == NULL) return JNI_ERR;
    struct {
        jmethodID *id;
        const char *name, *type;
    } methods[] = {
        {&failure_method, "failure", "(I[B[B[BJJJJ[B)Ljava/lang/Exception;"},
        {&checked_method, "checked", "([B[B[BZ[[BZ)Lleasehold/sdk/ClusterCheck;"},
        {&answer_method, "onAnswer", "(JJLjava/lang/Exception;)V"},
        {&change_method, "onChange", "(JZ)V"},
        {&log_method, "onLog", "(I[B)V"},
    };
    for (size_t at = 0; at < sizeof methods / sizeof *methods; at++) {
        *methods[at].id = (*env)->GetStaticMethodID(env, class, methods[at].name, methods[at].type);
        if (*methods[at].id == NULL) return JNI_ERR;
    }
    return JNI_VERSION_1_8;
}

/* All clients are closed by now, because the thread of an open one keeps the class loader alive. */
JNIEXPORT void JNICALL JNI_OnUnload(JavaVM *unloading, void *reserved) {
    while (handles.next != &handles) free_handle(handles.next);
    JNIEnv *env;
    if ((*vm)->GetEnv(vm, (void **)&env, JNI_VERSION_1_8) != JNI_OK) return;
    (*env)->DeleteWeakGlobalRef(env, native_class);
}

/* For dl_iterate_phdr: replaces `*path` by that of a loaded library with the same file name. */
static int find_loaded(struct dl_phdr_info *library, size_t size, void *data) {
    const char **path = data;
    const char *name = strrchr(library->dlpi_name, '/');
    if (name == NULL || strcmp(name, strrchr(*path, '/')) != 0) return 0;
    *path = library->dlpi_name;
    return 1;
}

/* Fills `lh` from the library at an absolute path. Returns NULL, or what has failed. The C library
 * is never unloaded, so this uses the copy of an earlier class loader if there is one. */
static const char *load_functions(const char *path) {
    dl_iterate_phdr(find_loaded, &path);
    void *library = dlopen(path, RTLD_NOW | RTLD_LOCAL);
    if (library == NULL) return dlerror();
#define LOOK_UP(name)                                                                              \
    if ((*(void **)&lh.name = dlsym(library, "lh_" #name)) == NULL) return dlerror();
    FOR_EACH_FUNCTION(LOOK_UP)
    return NULL;
}

/* ---- From C to Java ---- */

static jbyteArray bytes_of(JNIEnv *env, const char *text) {
    if ((*env)->ExceptionCheck(env)) return NULL;
    jsize length = (jsize)strlen(text);
    jbyteArray bytes = (*env)->NewByteArray(env, length);
    if (bytes != NULL) (*env)->SetByteArrayRegion(env, bytes, 0, length, (const jbyte *)text);
    return bytes;
}

/* NULL if Java has no memory for it. Then an exception is pending. */
static jobjectArray all_bytes_of(JNIEnv *env, const char *const *texts, size_t count) {
    jclass bytes_class = (*env)->ExceptionCheck(env) ? NULL : (*env)->FindClass(env, "[B");
    if (bytes_class == NULL) return NULL;
    jobjectArray all = (*env)->NewObjectArray(env, (jsize)count, bytes_class, NULL);
    for (jsize at = 0; at < (jsize)count; at++) {
        jbyteArray bytes = bytes_of(env, texts[at]);
        if (bytes == NULL) return NULL;
        (*env)->SetObjectArrayElement(env, all, at, bytes);
        (*env)->DeleteLocalRef(env, bytes);
    }
    return all;
}

/* Empty for no rule. */
static jbyteArray rule_of(JNIEnv *env, lh_rule rule) {
    return bytes_of(env, rule == LH_RULE_NONE ? "" : lh.rule_name(rule));
}

/* NULL if Java has no memory for it. Then an exception is pending. */
static jthrowable exception_of(JNIEnv *env, const lh_error *error) {
    jbyteArray text = bytes_of(env, error->text);
    jbyteArray reason = bytes_of(env, lh.reason_name(error->reason));
    jbyteArray rule = rule_of(env, error->rule);
    jbyteArray feature = bytes_of(env, error->feature);
    if ((*env)->ExceptionCheck(env)) return NULL;
    jthrowable exception = (*env)->CallStaticObjectMethod(
        env, native_class, failure_method, (jint)error->status, text, reason, rule,
        (jlong)error->retry_after_ms, (jlong)error->units_in_use, (jlong)error->units_frozen,
        (jlong)error->units_entitled, feature);
    return (*env)->ExceptionCheck(env) ? NULL : exception;
}

/* NULL if Java has no memory for it. Then an exception is pending. */
static jobject cluster_check_of(JNIEnv *env, const lh_check *check) {
    jbyteArray address = bytes_of(env, check->address);
    jbyteArray cluster_id = bytes_of(env, check->cluster_id);
    jbyteArray site = bytes_of(env, check->site);
    jobjectArray features = all_bytes_of(env, check->features, check->feature_count);
    if (features == NULL) return NULL;
    return (*env)->CallStaticObjectMethod(env, native_class, checked_method, address, cluster_id,
                                          site, (jboolean)check->is_vendor_verified, features,
                                          (jboolean)check->is_provisional);
}

static void throw_if(JNIEnv *env, lh_status status, const lh_error *error) {
    jthrowable exception = status == LH_OK ? NULL : exception_of(env, error);
    if (exception != NULL) (*env)->Throw(env, exception);
}

/* Callbacks run inside `dispatch` and `close`, so on a thread of Java. One call of these may run
 * any number of them, so each has its own frame of references. */
static JNIEnv *enter(void) {
    JNIEnv *env = NULL;
    (*vm)->GetEnv(vm, (void **)&env, JNI_VERSION_1_8);
    if ((*env)->PushLocalFrame(env, 8) == JNI_OK) return env;
    (*env)->ExceptionDescribe(env);
    return NULL;
}

static void leave(JNIEnv *env) {
    if ((*env)->ExceptionCheck(env)) (*env)->ExceptionDescribe(env);
    (*env)->PopLocalFrame(env, NULL);
}

static void on_answer(void *user, lh_license *license, const lh_error *error) {
    JNIEnv *env = enter();
    if (env == NULL) {
        lh.license_free(license);
        return;
    }
    jthrowable exception = error == NULL ? NULL : exception_of(env, error);
    if (!(*env)->ExceptionCheck(env)) {
        (*env)->CallStaticVoidMethod(env, native_class, answer_method, (jlong)(intptr_t)user,
                                     new_handle(NULL, license), exception);
    }
    leave(env);
}

static void on_change(void *user, bool is_valid) {
    JNIEnv *env = enter();
    if (env == NULL) return;
    (*env)->CallStaticVoidMethod(env, native_class, change_method, (jlong)(intptr_t)user,
                                 (jboolean)is_valid);
    leave(env);
}

static void on_log(void *user, lh_level level, const char *text) {
    JNIEnv *env = enter();
    if (env == NULL) return;
    jbyteArray bytes = bytes_of(env, text);
    if (bytes != NULL) (*env)->CallStaticVoidMethod(env, native_class, log_method, level, bytes);
    leave(env);
}

/* ---- From Java to C ---- */

/* A copy for `free`. NULL for null. */
static char *copy_of(JNIEnv *env, jbyteArray bytes) {
    if (bytes == NULL) return NULL;
    jsize length = (*env)->GetArrayLength(env, bytes);
    char *copy = malloc((size_t)length + 1);
    if (copy == NULL) abort();
    (*env)->GetByteArrayRegion(env, bytes, 0, length, (jbyte *)copy);
    return copy;
}

static char *copy_at(JNIEnv *env, jobjectArray texts, jsize at) {
    jbyteArray bytes = (*env)->GetObjectArrayElement(env, texts, at);
    char *copy = copy_of(env, bytes);
    (*env)->DeleteLocalRef(env, bytes);
    return copy;
}

NATIVE(void, bind)(JNIEnv *env, jclass class, jbyteArray file) {
    char *path = copy_of(env, file);
    const char *failure = load_functions(path);
    char text[512] = "";
    if (failure != NULL) {
        snprintf(text, sizeof text, "%s", failure);
    } else if (lh.abi_version() != LH_ABI_VERSION) {
        snprintf(text, sizeof text, "the C library %s has ABI version %u: expected %d",
                 lh.version(), lh.abi_version(), LH_ABI_VERSION);
    }
    free(path);
    if (text[0] == '\0') return;
    jclass error = (*env)->FindClass(env, "java/lang/UnsatisfiedLinkError");
    if (error != NULL) (*env)->ThrowNew(env, error, text);
}

/* `pems` has the contents of the files with the CA, the certificate and the key. */
static void set_tls_pem(JNIEnv *env, lh_config *config, jobjectArray pems,
                        const char *server_name) {
    enum { CA, CERTIFICATE, KEY, PEMS };
    char *pem[PEMS];
    size_t size[PEMS];
    for (jsize at = 0; at < PEMS; at++) {
        jbyteArray bytes = (*env)->GetObjectArrayElement(env, pems, at);
        pem[at] = copy_of(env, bytes);
        size[at] = bytes == NULL ? 0 : (size_t)(*env)->GetArrayLength(env, bytes);
    }
    lh.config_set_tls_pem(config, pem[CA], size[CA], pem[CERTIFICATE], size[CERTIFICATE], pem[KEY],
                          size[KEY], server_name);
    for (jsize at = 0; at < PEMS; at++) free(pem[at]);
}

static void add_vendor_keys(JNIEnv *env, lh_config *config, jobjectArray keys) {
    for (jsize at = 0; at < (*env)->GetArrayLength(env, keys); at++) {
        jbyteArray bytes = (*env)->GetObjectArrayElement(env, keys, at);
        size_t size = bytes == NULL ? 0 : (size_t)(*env)->GetArrayLength(env, bytes);
        char *key = copy_of(env, bytes);
        lh.config_add_vendor_key(config, key, size);
        free(key);
        (*env)->DeleteLocalRef(env, bytes);
    }
}

/* `nodes` has an address and a site for each node. `pems` may be null. */
NATIVE(jlong, open)
(JNIEnv *env, jclass class, jobjectArray nodes, jobjectArray texts, jobjectArray pems,
 jobjectArray vendor_keys, jboolean learns_nodes, jint connect_ms, jint request_ms,
 jint checkout_ms) {
    enum { SITE, CA, CERTIFICATE, KEY, SERVER_NAME, BUILD_DATE, VERSION, FOLDER, STATE_DIR, TEXTS };
    lh_config *config = lh.config_new();
    for (jsize at = 0; at + 1 < (*env)->GetArrayLength(env, nodes); at += 2) {
        char *address = copy_at(env, nodes, at), *site = copy_at(env, nodes, at + 1);
        lh.config_add_node(config, address, site);
        free(address);
        free(site);
    }
    char *text[TEXTS];
    for (jsize at = 0; at < TEXTS; at++) text[at] = copy_at(env, texts, at);
    lh.config_set_site(config, text[SITE]);
    if (text[FOLDER]) lh.config_set_folder(config, text[FOLDER], text[SITE]);
    lh.config_set_state_dir(config, text[STATE_DIR]);
    if (pems != NULL) {
        set_tls_pem(env, config, pems, text[SERVER_NAME]);
    } else if (text[CA] || text[CERTIFICATE] || text[KEY] || text[SERVER_NAME]) {
        lh.config_set_tls(config, text[CA], text[CERTIFICATE], text[KEY], text[SERVER_NAME]);
    }
    add_vendor_keys(env, config, vendor_keys);
    lh.config_set_build_date(config, text[BUILD_DATE]);
    lh.config_set_engine_version(config, text[VERSION]);
    for (jsize at = 0; at < TEXTS; at++) free(text[at]);
    lh.config_set_learns_nodes(config, learns_nodes);
    lh.config_set_deadlines(config, (uint32_t)connect_ms, (uint32_t)request_ms,
                            (uint32_t)checkout_ms);
    lh.config_set_log(config, on_log, NULL);
    lh.config_use_event_loop(config);
    lh_client *client;
    lh_error error;
    throw_if(env, lh.client_open(config, &client, &error), &error);
    lh.config_free(config);
    return new_handle(client, NULL);
}

NATIVE(jobject, check)(WITH_HANDLE) {
    lh_check *check;
    lh_error error;
    throw_if(env, lh.client_check(HANDLE(client), &check, &error), &error);
    jobject result = check == NULL ? NULL : cluster_check_of(env, check);
    lh.check_free(check);
    return result;
}

/* Returns the three texts of each site. */
NATIVE(jobjectArray, checkSites)(WITH_HANDLE) {
    lh_sites *found;
    lh_error error;
    throw_if(env, lh.client_check_sites(HANDLE(client), &found, &error), &error);
    if (found == NULL) return NULL;
    const char *texts[3 * found->count];
    for (size_t at = 0; at < found->count; at++) {
        texts[3 * at] = found->sites[at].name;
        texts[3 * at + 1] = found->sites[at].reach;
        texts[3 * at + 2] = found->sites[at].detail;
    }
    jobjectArray result = all_bytes_of(env, texts, 3 * found->count);
    lh.sites_free(found);
    return result;
}

/* Returns the node and its site. */
NATIVE(jobjectArray, state)(WITH_HANDLE, jlongArray out) {
    lh_state state = {0};
    lh_error error;
    lh_status status = lh.client_state(HANDLE(client), &state, &error);
    uint64_t totals[] = {state.grants, state.denials, state.lapses};
    (*env)->SetLongArrayRegion(env, out, 0, 3, (const jlong *)totals);
    throw_if(env, status, &error);
    const char *texts[] = {state.node, state.site};
    return all_bytes_of(env, texts, 2);
}

/* With `callback` 0, this waits and returns a license. Otherwise it returns a ticket. */
NATIVE(jlong, checkout)
(WITH_HANDLE, jbyteArray tenant_name, jobjectArray features, jlongArray units, jint wait_ms,
 jboolean is_optional, jlong callback) {
    jsize count = (*env)->GetArrayLength(env, features);
    lh_line *lines = calloc((size_t)count + 1, sizeof *lines);
    if (lines == NULL) abort();
    for (jsize at = 0; at < count; at++) {
        lines[at].feature = copy_at(env, features, at);
        (*env)->GetLongArrayRegion(env, units, at, 1, (jlong *)&lines[at].units);
    }
    char *tenant = copy_of(env, tenant_name);
    lh_license *license = NULL;
    uint64_t ticket = 0;
    lh_error error;
    lh_client *client = HANDLE(client);
    __typeof__(lh.checkout_for) wait = is_optional ? lh.checkout_optional : lh.checkout_for;
    __typeof__(lh.checkout_start_for) start =
        is_optional ? lh.checkout_start_optional : lh.checkout_start_for;
    lh_status status =
        callback == 0
            ? wait(client, tenant, lines, (size_t)count, (uint32_t)wait_ms, &license, &error)
            : start(client, tenant, lines, (size_t)count, (uint32_t)wait_ms, on_answer,
                    (void *)(intptr_t)callback, &ticket, &error);
    for (jsize at = 0; at < count; at++) free((char *)lines[at].feature);
    free(lines);
    free(tenant);
    throw_if(env, status, &error);
    return callback == 0 ? new_handle(NULL, license) : (jlong)ticket;
}

NATIVE(void, cancel)(WITH_HANDLE, jlong ticket) {
    lh.checkout_cancel(HANDLE(client), (uint64_t)ticket);
}

NATIVE(jboolean, dispatch)(WITH_HANDLE) {
    return lh.client_dispatch(HANDLE(client), UINT32_MAX, NULL) == LH_OK;
}

NATIVE(void, counts)(WITH_HANDLE, jlongArray out) {
    lh_counts counts = {0, 0, 0, 0};
    lh_error error;
    lh_status status = lh.client_counts(HANDLE(client), &counts, &error);
    uint64_t numbers[] = {counts.asking, counts.valid, counts.lapsed, counts.ending};
    (*env)->SetLongArrayRegion(env, out, 0, 4, (const jlong *)numbers);
    throw_if(env, status, &error);
}

NATIVE(void, flush)(WITH_HANDLE, jint timeout_ms) {
    lh_error error;
    throw_if(env, lh.client_flush(HANDLE(client), (uint32_t)timeout_ms, &error), &error);
}

NATIVE(void, close)(WITH_HANDLE, jint timeout_ms) {
    lh_error error;
    throw_if(env, lh.client_close(HANDLE(client), (uint32_t)timeout_ms, &error), &error);
}

NATIVE(jboolean, isValid)(WITH_HANDLE) {
    return lh.license_is_valid(HANDLE(license));
}

NATIVE(jlong, leftMs)(WITH_HANDLE) {
    return (jlong)lh.license_left_ms(HANDLE(license));
}

NATIVE(jbyteArray, eviction)(WITH_HANDLE) {
    return rule_of(env, lh.license_eviction(HANDLE(license)));
}

NATIVE(void, watch)(WITH_HANDLE, jlong callback) {
    lh_error error;
    void *user = (void *)(intptr_t)callback;
    throw_if(env, lh.license_watch(HANDLE(license), on_change, user, &error), &error);
}

NATIVE(void, report)
(WITH_HANDLE, jbyteArray feature, jlong recognitions, jlong syntheses, jlong cpa_results) {
    char *name = copy_of(env, feature);
    lh_error error;
    lh_status status = lh.license_report(HANDLE(license), name, (uint64_t)recognitions,
                                         (uint64_t)syntheses, (uint64_t)cpa_results, &error);
    free(name);
    throw_if(env, status, &error);
}

NATIVE(void, checkin)(WITH_HANDLE) {
    lh.license_checkin(HANDLE(license));
}

NATIVE(void, checkinAndWait)(WITH_HANDLE, jint timeout_ms) {
    lh_error error;
    throw_if(env, lh.license_checkin_wait(HANDLE(license), (uint32_t)timeout_ms, &error), &error);
}

NATIVE(void, free)(JNIEnv *env, jclass class, jlong handle) {
    free_handle((struct handle *)(intptr_t)handle);
}
