/* The native methods of leasehold.sdk.Native. Texts are arrays of UTF-8 with a zero at the end. */
#include <jni.h>
#include <stdlib.h>
#include <string.h>

#include "leasehold.h"

#define NATIVE(type, name) JNIEXPORT type JNICALL Java_leasehold_sdk_Native_##name
/* The parameter `owner` keeps the Java object reachable, so that its handle is not freed. */
#define WITH_HANDLE JNIEnv *env, jclass class, jobject owner, jlong handle
#define HANDLE(type) ((type *)(intptr_t)handle)

static JavaVM *vm;
static jclass native_class;
static jmethodID failure_method, answer_method, change_method, log_method;

JNIEXPORT jint JNICALL JNI_OnLoad(JavaVM *loading, void *reserved) {
    JNIEnv *env;
    vm = loading;
    if ((*vm)->GetEnv(vm, (void **)&env, JNI_VERSION_1_8) != JNI_OK) return JNI_ERR;
    jclass class = (*env)->FindClass(env, "leasehold/sdk/Native");
    if (class == NULL) return JNI_ERR;
    native_class = (*env)->NewGlobalRef(env, class);
    struct {
        jmethodID *id;
        const char *name, *type;
    } methods[] = {
        {&failure_method, "failure", "(I[B[BJJJJ[B)Ljava/lang/Exception;"},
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

/* ---- From C to Java ---- */

static jbyteArray bytes_of(JNIEnv *env, const char *text) {
    if ((*env)->ExceptionCheck(env)) return NULL;
    jsize length = (jsize)strlen(text);
    jbyteArray bytes = (*env)->NewByteArray(env, length);
    if (bytes != NULL) (*env)->SetByteArrayRegion(env, bytes, 0, length, (const jbyte *)text);
    return bytes;
}

/* NULL if Java has no memory for it. Then an exception is pending. */
static jthrowable exception_of(JNIEnv *env, const lh_error *error) {
    jbyteArray text = bytes_of(env, error->text);
    jbyteArray reason = bytes_of(env, lh_reason_name(error->reason));
    jbyteArray feature = bytes_of(env, error->feature);
    if ((*env)->ExceptionCheck(env)) return NULL;
    jthrowable exception = (*env)->CallStaticObjectMethod(
        env, native_class, failure_method, (jint)error->status, text, reason,
        (jlong)error->retry_after_ms, (jlong)error->units_in_use, (jlong)error->units_frozen,
        (jlong)error->units_entitled, feature);
    return (*env)->ExceptionCheck(env) ? NULL : exception;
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
        lh_license_free(license);
        return;
    }
    jthrowable exception = error == NULL ? NULL : exception_of(env, error);
    if (!(*env)->ExceptionCheck(env)) {
        (*env)->CallStaticVoidMethod(env, native_class, answer_method, (jlong)(intptr_t)user,
                                     (jlong)(intptr_t)license, exception);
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
    char *copy = malloc((size_t)length);
    /* Without memory, the C library ends the process, too. */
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

/* `nodes` has an address and a site for each node. */
NATIVE(jlong, open)
(JNIEnv *env, jclass class, jobjectArray nodes, jobjectArray texts, jboolean learns_nodes,
 jint connect_ms, jint request_ms, jint checkout_ms) {
    enum { SITE, CA, CERTIFICATE, KEY, SERVER_NAME, BUILD_DATE, TEXTS };
    lh_config *config = lh_config_new();
    for (jsize at = 0; at + 1 < (*env)->GetArrayLength(env, nodes); at += 2) {
        char *address = copy_at(env, nodes, at), *site = copy_at(env, nodes, at + 1);
        lh_config_add_node(config, address, site);
        free(address);
        free(site);
    }
    char *text[TEXTS];
    for (jsize at = 0; at < TEXTS; at++) text[at] = copy_at(env, texts, at);
    lh_config_set_site(config, text[SITE]);
    if (text[CA] || text[CERTIFICATE] || text[KEY] || text[SERVER_NAME]) {
        lh_config_set_tls(config, text[CA], text[CERTIFICATE], text[KEY], text[SERVER_NAME]);
    }
    lh_config_set_build_date(config, text[BUILD_DATE]);
    for (jsize at = 0; at < TEXTS; at++) free(text[at]);
    lh_config_set_learns_nodes(config, learns_nodes);
    lh_config_set_deadlines(config, (uint32_t)connect_ms, (uint32_t)request_ms,
                            (uint32_t)checkout_ms);
    lh_config_set_log(config, on_log, NULL);
    lh_config_use_event_loop(config);
    lh_client *client;
    lh_error error;
    throw_if(env, lh_client_open(config, &client, &error), &error);
    lh_config_free(config);
    return (jlong)(intptr_t)client;
}

/* With `callback` 0, this waits and returns a license. Otherwise it returns a ticket. */
NATIVE(jlong, checkout)
(WITH_HANDLE, jobjectArray features, jlongArray units, jint wait_ms, jlong callback) {
    jsize count = (*env)->GetArrayLength(env, features);
    lh_line *lines = calloc((size_t)count + 1, sizeof *lines);
    if (lines == NULL) abort();
    for (jsize at = 0; at < count; at++) {
        lines[at].feature = copy_at(env, features, at);
        (*env)->GetLongArrayRegion(env, units, at, 1, (jlong *)&lines[at].units);
    }
    lh_license *license = NULL;
    uint64_t ticket = 0;
    lh_error error;
    lh_client *client = HANDLE(lh_client);
    lh_status status =
        callback == 0
            ? lh_checkout(client, lines, (size_t)count, (uint32_t)wait_ms, &license, &error)
            : lh_checkout_start(client, lines, (size_t)count, (uint32_t)wait_ms, on_answer,
                                (void *)(intptr_t)callback, &ticket, &error);
    for (jsize at = 0; at < count; at++) free((char *)lines[at].feature);
    free(lines);
    throw_if(env, status, &error);
    return callback == 0 ? (jlong)(intptr_t)license : (jlong)ticket;
}

NATIVE(void, cancel)(WITH_HANDLE, jlong ticket) {
    lh_checkout_cancel(HANDLE(lh_client), (uint64_t)ticket);
}

NATIVE(jboolean, dispatch)(WITH_HANDLE) {
    return lh_client_dispatch(HANDLE(lh_client), UINT32_MAX, NULL) == LH_OK;
}

NATIVE(void, counts)(WITH_HANDLE, jlongArray out) {
    lh_counts counts = {0, 0, 0, 0};
    lh_error error;
    lh_status status = lh_client_counts(HANDLE(lh_client), &counts, &error);
    uint64_t numbers[] = {counts.asking, counts.valid, counts.lapsed, counts.ending};
    (*env)->SetLongArrayRegion(env, out, 0, 4, (const jlong *)numbers);
    throw_if(env, status, &error);
}

NATIVE(void, flush)(WITH_HANDLE, jint timeout_ms) {
    lh_error error;
    throw_if(env, lh_client_flush(HANDLE(lh_client), (uint32_t)timeout_ms, &error), &error);
}

NATIVE(void, close)(WITH_HANDLE, jint timeout_ms) {
    lh_error error;
    throw_if(env, lh_client_close(HANDLE(lh_client), (uint32_t)timeout_ms, &error), &error);
}

NATIVE(void, freeClient)(JNIEnv *env, jclass class, jlong handle) {
    lh_client_free(HANDLE(lh_client));
}

NATIVE(jboolean, isValid)(WITH_HANDLE) {
    return lh_license_is_valid(HANDLE(lh_license));
}

NATIVE(jlong, leftMs)(WITH_HANDLE) {
    return (jlong)lh_license_left_ms(HANDLE(lh_license));
}

NATIVE(void, watch)(WITH_HANDLE, jlong callback) {
    lh_error error;
    void *user = (void *)(intptr_t)callback;
    throw_if(env, lh_license_watch(HANDLE(lh_license), on_change, user, &error), &error);
}

NATIVE(void, report)
(WITH_HANDLE, jbyteArray feature, jlong recognitions, jlong syntheses, jlong cpa_results) {
    char *name = copy_of(env, feature);
    lh_error error;
    lh_status status = lh_license_report(HANDLE(lh_license), name, (uint64_t)recognitions,
                                         (uint64_t)syntheses, (uint64_t)cpa_results, &error);
    free(name);
    throw_if(env, status, &error);
}

NATIVE(void, checkin)(WITH_HANDLE) {
    lh_license_checkin(HANDLE(lh_license));
}

NATIVE(void, checkinAndWait)(WITH_HANDLE, jint timeout_ms) {
    lh_error error;
    throw_if(env, lh_license_checkin_wait(HANDLE(lh_license), (uint32_t)timeout_ms, &error),
             &error);
}

NATIVE(void, freeLicense)(JNIEnv *env, jclass class, jlong handle) {
    lh_license_free(HANDLE(lh_license));
}
