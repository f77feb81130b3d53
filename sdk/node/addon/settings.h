/* Converts the result of `parseSettings` in index.js to the library's settings. */
#ifndef LEASEHOLD_SETTINGS_H
#define LEASEHOLD_SETTINGS_H

#include <leasehold.h>
#include <node_api.h>

/* The caller frees the result. lh_client_open reports a wrong setting. */
lh_config *new_config(napi_env env, napi_value settings);

#endif
