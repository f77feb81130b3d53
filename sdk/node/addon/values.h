/* Converts values between JavaScript and C. Node-API calls fail in a worker that is being
 * terminated. These functions then return 0 or NULL, which all other calls reject safely. */
#ifndef LEASEHOLD_VALUES_H
#define LEASEHOLD_VALUES_H

#include <node_api.h>
#include <stdlib.h>

static inline void *allocate(size_t count, size_t size) {
    void *memory = calloc(count ? count : 1, size);
    if (!memory) napi_fatal_error("leasehold", NAPI_AUTO_LENGTH, "out of memory", NAPI_AUTO_LENGTH);
    return memory;
}

static inline void *get_handle(napi_env env, napi_value value) {
    void *handle = NULL;
    napi_get_value_external(env, value, &handle);
    return handle;
}

static inline int64_t get_integer(napi_env env, napi_value value) {
    int64_t integer = 0;
    napi_get_value_int64(env, value, &integer);
    return integer;
}

/* An id travels as the library's pointer `user`. */
static inline void *get_id(napi_env env, napi_value value) {
    return (void *)(uintptr_t)get_integer(env, value);
}

/* Returns a copy for the caller to free, or NULL if the value is no string. */
static inline char *get_string(napi_env env, napi_value value) {
    size_t length;
    if (napi_get_value_string_utf8(env, value, NULL, 0, &length) != napi_ok) return NULL;
    char *text = allocate(length + 1, 1);
    napi_get_value_string_utf8(env, value, text, length + 1, NULL);
    return text;
}

static inline uint32_t get_length(napi_env env, napi_value array) {
    uint32_t length = 0;
    napi_get_array_length(env, array, &length);
    return length;
}

static inline napi_value get_element(napi_env env, napi_value array, uint32_t index) {
    napi_value element = NULL;
    napi_get_element(env, array, index, &element);
    return element;
}

static inline napi_value get_field(napi_env env, napi_value object, const char *name) {
    napi_value field = NULL;
    napi_get_named_property(env, object, name, &field);
    return field;
}

static inline napi_value new_handle(napi_env env, void *handle) {
    napi_value value = NULL;
    napi_create_external(env, handle, NULL, NULL, &value);
    return value;
}

static inline napi_value new_number(napi_env env, uint64_t number) {
    napi_value value = NULL;
    napi_create_double(env, (double)number, &value);
    return value;
}

static inline napi_value new_boolean(napi_env env, bool boolean) {
    napi_value value = NULL;
    napi_get_boolean(env, boolean, &value);
    return value;
}

static inline napi_value new_string(napi_env env, const char *text) {
    napi_value value = NULL;
    napi_create_string_utf8(env, text, NAPI_AUTO_LENGTH, &value);
    return value;
}

#endif
