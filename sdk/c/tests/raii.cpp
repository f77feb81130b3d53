// What leasehold.hpp adds to the C library: ownership and exceptions. The argument is the address
// of a node that grants everything. tests/system/conformance/packages tries TLS and proofs.
#include "leasehold.hpp"

#include <cassert>
#include <cstring>

using namespace leasehold;
using namespace std::chrono_literals;

static_assert(!std::is_copy_constructible_v<License> && !std::is_copy_constructible_v<Client>);
static_assert(std::is_nothrow_move_constructible_v<License>);
// The layout of ABI version 1.
static_assert(sizeof(lh_error) == 656 && offsetof(lh_error, feature) == 72);

static const std::vector<lh_line> LINES = {{"asr.tier1", 1}};
static const char *address;

static Client open_client() {
    return Client(Config().node(address).deadlines(30s, 30s, 60s));
}

template <class Action> static bool throws(lh_status status, const char *words, Action action) {
    try {
        action();
    } catch (const Error &error) {
        return error.status() == status && std::strstr(error.what(), words) != nullptr;
    }
    return false;
}

static uint64_t valid_licenses(Client &client) {
    client.flush(30s);
    return client.counts().valid;
}

static void an_exception_checks_the_license_in() {
    Client client = open_client();
    assert(throws(LH_INVALID, "ASR", [&] {
        License license = client.checkout_for("acme", LINES);
        assert(license.eviction() == LH_RULE_NONE);
        assert(license.is_valid() && license.time_left() > 0s && valid_licenses(client) == 1);
        license.report("ASR", 1);
    }));
    assert(valid_licenses(client) == 0);
}

static void a_move_checks_in_only_the_replaced_license() {
    Client client = open_client();
    License first = client.checkout(LINES), second = client.checkout(LINES);
    first = std::move(second);
    second.checkin();
    assert(first.is_valid() && !second.is_valid() && valid_licenses(client) == 1);
    first.checkin_wait(30s);
    assert(!first.is_valid());
}

static void a_license_and_a_check_may_outlive_their_client() {
    License license = open_client().checkout(LINES);
    assert(!license.is_valid());
    ClusterCheck check = open_client().check();
    assert(check.address == address && !check.is_vendor_verified);
    assert(check.has_feature("asr.tier1") && !check.has_feature("asr"));
}

static void a_time_never_wraps_around() {
    Client client = open_client();
    assert(client.checkout(LINES, -1s).is_valid());
    assert(throws(LH_INVALID, "60000", [&] { return client.checkout(LINES, 4294967296ms); }));
}

static void a_mistake_throws_an_error_that_names_it() {
    const std::string key = "-----BEGIN PUBLIC KEY-----\n"
                            "MCowBQYDK2VwAyEA/ooOEomW3QBvq4zPKjxlqju5jcdJuYHqyDH6nmsfW44=\n"
                            "-----END PUBLIC KEY-----\n";
    assert(throws(LH_INVALID, "no node", [] { return Client(Config()); }));
    assert(
        throws(LH_INVALID, "TLS", [&] { return Client(Config().node(address).vendor_key(key)); }));
    assert(throws(LH_INVALID, "key", [] { return Client(Config().node(address).vendor_key({})); }));
    assert(throws(LH_INVALID, "`ca`", [] { return Client(Config().node(address).tls("")); }));
    assert(throws(LH_INVALID, "`ca`", [] { return Client(Config().node(address).tls_pem("")); }));
    Client client = open_client();
    client.close(30s);
    assert(throws(LH_CLOSED, "closed", [&] { return client.check(); }));
}

int main(int count, char **arguments) {
    assert(count == 2);
    address = arguments[1];
    an_exception_checks_the_license_in();
    a_move_checks_in_only_the_replaced_license();
    a_license_and_a_check_may_outlive_their_client();
    a_time_never_wraps_around();
    a_mistake_throws_an_error_that_names_it();
}
