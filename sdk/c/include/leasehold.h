/* Leasehold: licenses for speech engines. For C99 and C++17, on Linux.
 *
 * An engine opens one client, and checks a license out for each phone call. The client renews the
 * license, moves it to another node if one fails, and reports the work that the vendor bills.
 *
 * Threads   Any thread may call any function, except that a config is for one thread at a time. The
 *           only rule is the usual one: don't free what another thread still uses.
 * Errors    A function that can fail returns LH_OK, which is 0, or the kind of the failure. If
 *           `error` is not NULL, it then also fills `error`. Where a client, license or text is
 *           needed, NULL gives LH_INVALID.
 * Callbacks They run on the client's thread `lh-call`, one after the other. A slow one delays no
 *           renewal. With lh_config_use_event_loop, they run in your own loop instead. A callback
 *           may call any function. It must not throw an exception or call longjmp.
 * fork      In a child, the parent's licenses are not valid, and functions on the parent's client
 *           return LH_FORKED. Nothing that the child does ends a license of the parent. The child
 *           can open a client of its own. If the parent has started no checkout or check, and has
 *           not closed the client, the client works in the child, with connections of its own.
 * Plug-ins  A constructor or destructor that runs in dlopen or dlclose may call any function. Free
 *           the client before your callbacks are unloaded. The library itself stays loaded. Closing
 *           waits for a running callback, which must then not need the loader, as dlsym does.
 * Process   The library installs no signal handler, takes no signal, and prints nothing.
 * Texts     are UTF-8 and end with a zero byte. The library copies what it keeps.
 */
#ifndef LEASEHOLD_H
#define LEASEHOLD_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

/* Later versions with the same number only add functions and values. */
#define LH_ABI_VERSION 1

typedef struct lh_config lh_config;
typedef struct lh_client lh_client;
typedef struct lh_license lh_license;

typedef enum lh_status {
    LH_OK = 0,
    LH_DENIED = 1,      /* A node denied the request. `lh_error.reason` says why. */
    LH_UNAVAILABLE = 2, /* No node answered in time. */
    LH_OVERLOADED = 3,  /* Thousands of checkouts of this client wait for an answer already. */
    LH_INVALID = 4,     /* A mistake in the engine or in its settings. */
    LH_CLOSED = 5,      /* The client is closed. */
    LH_CANCELED = 6,    /* The engine has canceled this checkout. */
    LH_FORKED = 7,      /* The client belongs to the parent of this process. */
    LH_INTERNAL = 8     /* No thread or file descriptor was left, or the library has a bug. */
} lh_status;

/* Why a node denied a request. The manual says what to do for each reason. */
typedef enum lh_reason {
    LH_REASON_UNSPECIFIED = 0, /* Not a denial, or a reason that only newer nodes know. */
    LH_REASON_EXHAUSTED = 1,
    LH_REASON_NO_ENTITLEMENT = 2,
    LH_REASON_NOT_ENTITLED = 3,
    LH_REASON_QUOTA = 4,
    LH_REASON_CONTRACT_ENDED = 5,
    LH_REASON_MAINTENANCE_ENDED = 6,
    LH_REASON_CONTACT_LAPSED = 7,
    LH_REASON_CUT_OFF = 8,
    LH_REASON_DRAINING = 9,
    LH_REASON_QUARANTINED = 10,
    LH_REASON_NOT_READY = 11,
    LH_REASON_RECEIPT_INVALID = 12,
    LH_REASON_RECEIPT_EXPIRED = 13,
    LH_REASON_REQUEST_REUSED = 14,
    LH_REASON_BAD_REQUEST = 15
} lh_reason;

/* The rule of the operator's policy for tenants that has caused a denial or an eviction. */
typedef enum lh_rule {
    LH_RULE_NONE = 0,        /* Another cause, or a rule that only newer nodes know. */
    LH_RULE_CAP_REACHED = 1, /* The units in `lh_error` are those of the tenant and its cap. */
    LH_RULE_TENANT_NOT_ALLOWED = 2,
    LH_RULE_FEATURE_NOT_ALLOWED = 3,
    LH_RULE_RESERVED_FOR_OTHERS = 4,
    LH_RULE_EVICTED = 5,
    LH_RULE_TOO_OLD = 6
} lh_rule;

/* The details of a failure. It needs no initialization and no clean-up. */
typedef struct lh_error {
    lh_status status;
    /* From here to `feature`: only with LH_DENIED, and otherwise 0. */
    lh_reason reason;
    uint64_t retry_after_ms; /* 0: asking again does not help. */
    uint64_t units_in_use;   /* In the whole cluster, as far as the node knows. */
    uint64_t units_frozen;
    uint64_t units_entitled;
    lh_rule rule;
    uint32_t reserved[7];
    char feature[72]; /* Empty if the denial concerns no single feature. */
    char text[512];   /* For people: all of the above in a sentence. */
} lh_error;

/* Units of one feature, such as {"asr.tier1", 1}. */
typedef struct lh_line {
    const char *feature;
    uint64_t units;
} lh_line;

/* How many checkouts a client has in each state. */
typedef struct lh_counts {
    uint64_t asking;
    uint64_t valid;
    uint64_t lapsed;
    uint64_t ending;
} lh_counts;

/* The result of lh_client_check. Only the library allocates it: later versions may add fields. */
typedef struct lh_check {
    const char *address; /* "host:port" of the node that answered. */
    const char *cluster_id;
    const char *site;            /* The node's site. */
    const char *const *features; /* What this engine may use there. All units may be in use. */
    size_t feature_count;
    bool is_vendor_verified; /* False only if the client has no vendor key. */
    /* The node has no recent contact with a leader, so a later check may list other features. */
    bool is_provisional;
} lh_check;

/* Whether this engine reaches one site. */
typedef struct lh_site {
    const char *name;
    /* "ANSWERS", "NO_ANSWER", or "NOT_CHECKED" if its address has led to another site. */
    const char *reach;
    const char *detail; /* For people: the address that has answered, or else what is wrong. */
} lh_site;

/* The result of lh_client_check_sites. Only the library allocates it. */
typedef struct lh_sites {
    const lh_site *sites; /* In the order of their names. */
    size_t count;
} lh_sites;

/* The node in use, and totals since the client was opened. */
typedef struct lh_state {
    uint64_t grants;
    uint64_t denials; /* Checkouts that have ended without a license, also for lack of an answer. */
    uint64_t lapses;  /* How often a license has lapsed, or was evicted. */
    uint64_t reserved[5];
    char node[264]; /* "host:port". Empty while no node that grants licenses answers. */
    char site[72];  /* That node's site. Empty if it is not known. */
} lh_state;

typedef enum lh_level { LH_ERROR = 1, LH_WARNING = 2, LH_INFO = 3 } lh_level;

/* Exactly one of `license` and `error` is NULL. The license is yours: free it. */
typedef void (*lh_on_answer)(void *user, lh_license *license, const lh_error *error);
typedef void (*lh_on_change)(void *user, bool is_valid);
typedef void (*lh_on_log)(void *user, lh_level level, const char *text);

/* ---- The library ---- */

/* Such as "0.2.0". */
const char *lh_version(void);
/* The LH_ABI_VERSION of the library that is loaded. */
uint32_t lh_abi_version(void);
/* Such as "DENIED", "EXHAUSTED" and "CAP_REACHED". Never NULL. */
const char *lh_status_name(lh_status status);
const char *lh_reason_name(lh_reason reason);
const char *lh_rule_name(lh_rule rule);

/* ---- Settings. If one is wrong, lh_client_open fails and names it. ---- */

lh_config *lh_config_new(void);
void lh_config_free(lh_config *config);
/* Takes the nodes and the TLS files from the folder that the operators hand over, unless other
 * functions give these. `site` is the engine's own. */
void lh_config_set_folder(lh_config *config, const char *folder, const char *site);
/* A folder for the work that no node confirms in a flush or close. The next client with that folder
 * sends it. Engines with the same certificate name may share one. */
void lh_config_set_state_dir(lh_config *config, const char *folder);
/* `address` is "host:port", and `site` may be NULL. Add 1 to 64 nodes, at least one of each site.
 */
void lh_config_add_node(lh_config *config, const char *address, const char *site);
/* The engine's own site. The client prefers its nodes. */
void lh_config_set_site(lh_config *config, const char *site);
/* Without this call, connections are not encrypted. The first three are PEM files, which the client
 * reads again for each new connection. `certificate` and `key` are NULL if nodes require none.
 * `server_name` is NULL if the nodes' certificates name the hosts of their addresses. */
void lh_config_set_tls(lh_config *config, const char *ca, const char *certificate, const char *key,
                       const char *server_name);
/* The same with the contents of the three files, which the library copies. To use a renewed
 * certificate, open a new client. Of this function and lh_config_set_tls, the last call counts. */
void lh_config_set_tls_pem(lh_config *config, const void *ca, size_t ca_size,
                           const void *certificate, size_t certificate_size, const void *key,
                           size_t key_size, const char *server_name);
/* With 1 to 16 public keys of the vendor, the client uses only nodes that prove that the vendor
 * licenses their cluster. This needs TLS. `key` is the contents of a public key file, or 32 raw
 * bytes. Compile it into the engine, because a customer can replace a file. If a key is NULL, empty
 * or not valid, lh_client_open fails. No function removes a key. */
void lh_config_add_vendor_key(lh_config *config, const void *key, size_t key_size);
/* The time to connect (1000), for one request (2000), and for all attempts of a checkout (5000).
 * 0 leaves a value as it is. */
void lh_config_set_deadlines(lh_config *config, uint32_t connect_ms, uint32_t request_ms,
                             uint32_t checkout_ms);
/* Whether the client asks the nodes for the cluster's other nodes, and uses those, too (true). */
void lh_config_set_learns_nodes(lh_config *config, bool learns_nodes);
/* "YYYY-MM-DD". Licenses whose maintenance ended before that day are not granted. */
void lh_config_set_build_date(lh_config *config, const char *date);
/* A version such as "14.1.100". The cluster reports your engine's version to the vendor. */
void lh_config_set_engine_version(lh_config *config, const char *version);
/* Gets lines for your log, such as a lapsed license or work that no node has counted. */
void lh_config_set_log(lh_config *config, lh_on_log on_log, void *user);
/* The client starts no thread for callbacks. They run when you call lh_client_dispatch. */
void lh_config_use_event_loop(lh_config *config);

/* ---- A client ---- */

/* Does not wait: the client connects with its first checkout. You may free `config` afterwards. */
lh_status lh_client_open(const lh_config *config, lh_client **client, lh_error *error);
/* Checks that the client reaches a cluster, and which features it may use, without taking a
 * license. Blocks for at most `checkout_ms`. With LH_UNAVAILABLE, the text names the cause, such as
 * a failed proof. LH_DENIED: the cluster would deny every checkout. A failure leaves NULL in
 * `*check`. */
lh_status lh_client_check(lh_client *client, lh_check **check, lh_error *error);
/* Frees the result and its texts, before or after the client. `check` may be NULL. */
void lh_check_free(lh_check *check);
/* Checks whether the client reaches each site, as it must when its own site fails. Blocks for at
 * most twice `request_ms`. Fails only if no node answers, and then leaves NULL in `*sites`. */
lh_status lh_client_check_sites(lh_client *client, lh_sites **sites, lh_error *error);
void lh_sites_free(lh_sites *sites);
/* Reports all work now, and waits until nodes have confirmed that and all check-ins. After the
 * timeout, it saves the work in the state_dir, and the error says whether that was possible. */
lh_status lh_client_flush(lh_client *client, uint32_t timeout_ms, lh_error *error);
/* Checks all licenses in, waits as lh_client_flush does, and runs the last callbacks. Checkouts
 * without an answer get LH_CLOSED. The client is closed even if this fails. Call it before the
 * process ends, or the bill lacks the last 10 s of work. A second call does nothing. */
lh_status lh_client_close(lh_client *client, uint32_t timeout_ms, lh_error *error);
/* Closes the client with a timeout of 5 s, and frees it. Only the log learns if that fails. The
 * client's licenses must still be freed. */
void lh_client_free(lh_client *client);
lh_status lh_client_counts(lh_client *client, lh_counts *counts, lh_error *error);
lh_status lh_client_state(lh_client *client, lh_state *state, lh_error *error);

/* For lh_config_use_event_loop: a file descriptor that is readable while callbacks are due, and
 * after lh_client_close. Don't read or close it. -1 if the client is NULL or the parent's. A forked
 * child must ask for it again. */
int lh_client_event_fd(const lh_client *client);
/* For lh_config_use_event_loop: waits up to `wait_ms` until a callback is due, and runs all that
 * are due. Returns LH_CLOSED if the client is closed, so that none will follow. */
lh_status lh_client_dispatch(lh_client *client, uint32_t wait_ms, lh_error *error);

/* ---- Checkouts ---- */

/* Checks out the units of 1 to 6 lines, all or none. If they are in use, the checkout waits up to
 * `wait_ms` (0 to 60000) for them. The function blocks until it has an answer. */
lh_status lh_checkout(lh_client *client, const lh_line *lines, size_t count, uint32_t wait_ms,
                      lh_license **license, lh_error *error);
/* The same without blocking. If this returns LH_OK, `on_answer` is called exactly once, perhaps
 * before this returns. `ticket` may be NULL. */
lh_status lh_checkout_start(lh_client *client, const lh_line *lines, size_t count, uint32_t wait_ms,
                            lh_on_answer on_answer, void *user, uint64_t *ticket, lh_error *error);
/* The same two for a call of a tenant, such as "acme". NULL, or a name that the operator's policy
 * does not declare, stands for the client's default tenant. */
lh_status lh_checkout_for(lh_client *client, const char *tenant, const lh_line *lines, size_t count,
                          uint32_t wait_ms, lh_license **license, lh_error *error);
lh_status lh_checkout_start_for(lh_client *client, const char *tenant, const lh_line *lines,
                                size_t count, uint32_t wait_ms, lh_on_answer on_answer, void *user,
                                uint64_t *ticket, lh_error *error);
/* The same two if the engine has a fallback, such as the next tier or another voice. Operators then
 * see a denial as a lack of units, and not as a caller who went without. */
lh_status lh_checkout_optional(lh_client *client, const char *tenant, const lh_line *lines,
                               size_t count, uint32_t wait_ms, lh_license **license,
                               lh_error *error);
lh_status lh_checkout_start_optional(lh_client *client, const char *tenant, const lh_line *lines,
                                     size_t count, uint32_t wait_ms, lh_on_answer on_answer,
                                     void *user, uint64_t *ticket, lh_error *error);
/* `on_answer` gets LH_CANCELED, unless the checkout has its answer already. */
void lh_checkout_cancel(lh_client *client, uint64_t ticket);

/* ---- A license ---- */

/* Whether the engine may start work with the license. If it has lapsed, the engine may finish the
 * running phone call, and the client tries to get a new one. This function takes no lock and does
 * not allocate, so a thread that processes audio may call it. */
bool lh_license_is_valid(const lh_license *license);
/* For how long the license stays valid without a renewal. 0: it is not valid. */
uint64_t lh_license_left_ms(const lh_license *license);
/* LH_RULE_EVICTED or LH_RULE_TOO_OLD if the license was taken back, and otherwise LH_RULE_NONE. An
 * evicted license stays lapsed: end the call, report its work, and free it. This takes no lock. */
lh_rule lh_license_eviction(const lh_license *license);
/* Calls `on_change` when the license lapses, and when it is valid again. Pass NULL or check the
 * license in to stop the callbacks. Both wait for a callback of this license that runs on another
 * thread. So afterwards you may free `user`, and you must not hold a lock that the callback takes.
 */
lh_status lh_license_watch(lh_license *license, lh_on_change on_change, void *user,
                           lh_error *error);
/* Counts work for the vendor's bill, each count up to 1000000. This does not wait for a node. */
lh_status lh_license_report(lh_license *license, const char *feature, uint64_t recognitions,
                            uint64_t syntheses, uint64_t cpa_results, lh_error *error);
/* Returns the units in the background. A second call does nothing. */
void lh_license_checkin(lh_license *license);
/* Returns the units, and waits until a node has confirmed that. After the timeout, the client
 * keeps trying in the background. */
lh_status lh_license_checkin_wait(lh_license *license, uint32_t timeout_ms, lh_error *error);
/* Checks the license in, unless that was done, and frees it. */
void lh_license_free(lh_license *license);

#ifdef __cplusplus
}
#endif

#endif
