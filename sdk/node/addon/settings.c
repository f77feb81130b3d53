/* Implements settings.h. */
#include "settings.h"

#include "values.h"

static void configure_nodes(napi_env env, lh_config *config, napi_value nodes) {
    for (uint32_t index = 0; index < get_length(env, nodes); index++) {
        napi_value node = get_element(env, nodes, index);
        char *address = get_string(env, get_field(env, node, "address"));
        char *site = get_string(env, get_field(env, node, "site"));
        lh_config_add_node(config, address, site);
        free(address);
        free(site);
    }
}

static void configure_tls_files(napi_env env, lh_config *config, napi_value files,
                                const char *server_name) {
    char *ca = get_string(env, get_field(env, files, "ca"));
    char *certificate = get_string(env, get_field(env, files, "certificate"));
    char *key = get_string(env, get_field(env, files, "key"));
    if (ca || certificate || key || server_name)
        lh_config_set_tls(config, ca, certificate, key, server_name);
    free(ca);
    free(certificate);
    free(key);
}

typedef struct bytes {
    void *data;
    size_t size;
} bytes;

/* Borrows the content of a Uint8Array. `data` is NULL for any other value. */
static bytes get_bytes(napi_env env, napi_value value) {
    bytes it = {NULL, 0};
    napi_get_typedarray_info(env, value, NULL, &it.size, &it.data, NULL, NULL);
    return it;
}

static void configure_tls(napi_env env, lh_config *config, napi_value tls) {
    char *server_name = get_string(env, get_field(env, tls, "serverName"));
    bytes ca = get_bytes(env, get_field(env, tls, "ca"));
    bytes certificate = get_bytes(env, get_field(env, tls, "certificate"));
    bytes key = get_bytes(env, get_field(env, tls, "key"));
    if (ca.data || certificate.data || key.data) {
        lh_config_set_tls_pem(config, ca.data, ca.size, certificate.data, certificate.size,
                              key.data, key.size, server_name);
    } else {
        configure_tls_files(env, config, tls, server_name);
    }
    free(server_name);
}

static void configure_vendor_keys(napi_env env, lh_config *config, napi_value keys) {
    for (uint32_t index = 0; index < get_length(env, keys); index++) {
        bytes key = get_bytes(env, get_element(env, keys, index));
        lh_config_add_vendor_key(config, key.data, key.size);
    }
}

lh_config *new_config(napi_env env, napi_value settings) {
    lh_config *config = lh_config_new();
    configure_nodes(env, config, get_field(env, settings, "nodes"));
    configure_tls(env, config, get_field(env, settings, "tls"));
    configure_vendor_keys(env, config, get_field(env, settings, "vendorKeys"));

    char *site = get_string(env, get_field(env, settings, "site"));
    char *folder = get_string(env, get_field(env, settings, "folder"));
    lh_config_set_site(config, site);
    if (folder) lh_config_set_folder(config, folder, site);
    free(folder);
    free(site);
    char *state_dir = get_string(env, get_field(env, settings, "stateDir"));
    lh_config_set_state_dir(config, state_dir);
    free(state_dir);
    char *build_date = get_string(env, get_field(env, settings, "buildDate"));
    lh_config_set_build_date(config, build_date);
    free(build_date);
    char *engine_version = get_string(env, get_field(env, settings, "engineVersion"));
    lh_config_set_engine_version(config, engine_version);
    free(engine_version);

    bool learns_nodes = true;
    napi_get_value_bool(env, get_field(env, settings, "learnsNodes"), &learns_nodes);
    lh_config_set_learns_nodes(config, learns_nodes);
    lh_config_set_deadlines(config, get_integer(env, get_field(env, settings, "connectMs")),
                            get_integer(env, get_field(env, settings, "requestMs")),
                            get_integer(env, get_field(env, settings, "checkoutMs")));
    lh_config_use_event_loop(config);
    return config;
}
