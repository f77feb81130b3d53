// Leasehold for C++17: classes that own the handles of leasehold.h, and throw leasehold::Error.
//
// leasehold.h describes each function, and its rules for threads and fork apply. Objects can be
// moved, but not copied. For callbacks and event loops, pass `get()` to the C functions.
#ifndef LEASEHOLD_HPP
#define LEASEHOLD_HPP

#include <algorithm>
#include <chrono>
#include <memory>
#include <stdexcept>
#include <string>
#include <string_view>
#include <vector>

#include "leasehold.h"

namespace leasehold {

using Milliseconds = std::chrono::milliseconds;

class Error : public std::runtime_error {
  public:
    explicit Error(const lh_error &error) : std::runtime_error(error.text), error_(error) {}
    lh_status status() const noexcept {
        return error_.status;
    }
    // With LH_DENIED, this has the reason, the rule and the time after which to retry.
    const lh_error &details() const noexcept {
        return error_;
    }

  private:
    lh_error error_;
};

namespace detail {

template <auto function> struct Deleter {
    template <class Handle> void operator()(Handle *handle) const noexcept {
        function(handle);
    }
};
template <class Handle, auto function> using Owner = std::unique_ptr<Handle, Deleter<function>>;

template <class Function, class... Arguments> void call(Function function, Arguments... arguments) {
    lh_error error;
    if (function(arguments..., &error) != LH_OK) throw Error(error);
}

// A time that has passed already, such as `deadline - now`, must not wrap around to 49 days.
inline uint32_t to_ms(Milliseconds time) noexcept {
    return static_cast<uint32_t>(std::clamp<Milliseconds::rep>(time.count(), 0, UINT32_MAX));
}

inline const char *or_null(const std::string &text) noexcept {
    return text.empty() ? nullptr : text.c_str();
}

inline const char *or_null(std::string_view bytes) noexcept {
    return bytes.empty() ? nullptr : bytes.data();
}

} // namespace detail

// If a setting is wrong, the constructor of Client throws and names it.
class Config {
  public:
    // The folder that the operators hand over, and the engine's own site.
    Config &folder(const std::string &path, const std::string &own_site) {
        return set(lh_config_set_folder, path.c_str(), own_site.c_str());
    }
    // Where to save the work that no node confirms, for the next client to send.
    Config &state_dir(const std::string &path) {
        return set(lh_config_set_state_dir, path.c_str());
    }
    Config &node(const std::string &address, const std::string &node_site = {}) {
        return set(lh_config_add_node, address.c_str(), detail::or_null(node_site));
    }
    Config &site(const std::string &name) {
        return set(lh_config_set_site, name.c_str());
    }
    // The paths of PEM files.
    Config &tls(const std::string &ca, const std::string &certificate = {},
                const std::string &key = {}, const std::string &server_name = {}) {
        return set(lh_config_set_tls, detail::or_null(ca), detail::or_null(certificate),
                   detail::or_null(key), detail::or_null(server_name));
    }
    // The contents of PEM files.
    Config &tls_pem(std::string_view ca, std::string_view certificate = {},
                    std::string_view key = {}, const std::string &server_name = {}) {
        return set(lh_config_set_tls_pem, detail::or_null(ca), ca.size(),
                   detail::or_null(certificate), certificate.size(), detail::or_null(key),
                   key.size(), detail::or_null(server_name));
    }
    // Adds a public key of the vendor: the contents of its file, or 32 raw bytes. This needs TLS.
    Config &vendor_key(std::string_view key) {
        return vendor_key(key.data(), key.size());
    }
    Config &vendor_key(const void *key, size_t size) {
        return set(lh_config_add_vendor_key, key, size);
    }
    Config &deadlines(Milliseconds connect, Milliseconds request, Milliseconds checkout) {
        return set(lh_config_set_deadlines, detail::to_ms(connect), detail::to_ms(request),
                   detail::to_ms(checkout));
    }
    Config &learns_nodes(bool learns) {
        return set(lh_config_set_learns_nodes, learns);
    }
    Config &build_date(const std::string &date) {
        return set(lh_config_set_build_date, date.c_str());
    }
    Config &engine_version(const std::string &version) {
        return set(lh_config_set_engine_version, version.c_str());
    }
    lh_config *get() const noexcept {
        return handle_.get();
    }

  private:
    template <class Function, class... Arguments>
    Config &set(Function function, Arguments... arguments) {
        function(get(), arguments...);
        return *this;
    }

    detail::Owner<lh_config, lh_config_free> handle_{lh_config_new()};
};

// The destructor checks the license in. A license may outlive its client, and is then not valid.
class License {
  public:
    License() noexcept = default;
    // Takes ownership, such as of the license that `lh_on_answer` gets.
    explicit License(lh_license *license) noexcept : handle_(license) {}

    bool is_valid() const noexcept {
        return lh_license_is_valid(get());
    }
    Milliseconds time_left() const noexcept {
        return Milliseconds(lh_license_left_ms(get()));
    }
    // LH_RULE_NONE, unless the license was taken back for good.
    lh_rule eviction() const noexcept {
        return lh_license_eviction(get());
    }
    void report(const std::string &feature, uint64_t recognitions, uint64_t syntheses = 0,
                uint64_t cpa_results = 0) {
        detail::call(lh_license_report, get(), feature.c_str(), recognitions, syntheses,
                     cpa_results);
    }
    void checkin() noexcept {
        lh_license_checkin(get());
    }
    void checkin_wait(Milliseconds timeout) {
        detail::call(lh_license_checkin_wait, get(), detail::to_ms(timeout));
    }
    lh_license *get() const noexcept {
        return handle_.get();
    }

  private:
    detail::Owner<lh_license, lh_license_free> handle_;
};

// A copy of an `lh_check`.
struct ClusterCheck {
    std::string address;
    std::string cluster_id;
    std::string site;
    std::vector<std::string> features;
    bool is_vendor_verified = false;
    bool is_provisional = false;

    bool has_feature(std::string_view feature) const noexcept {
        return std::find(features.begin(), features.end(), feature) != features.end();
    }
};

// A copy of an `lh_site`.
struct SiteCheck {
    std::string name;
    std::string reach;
    std::string detail;
};

// The destructor closes the client, and waits up to 5 s until the nodes have all work.
class Client {
  public:
    explicit Client(const Config &config) {
        lh_client *client = nullptr;
        detail::call(lh_client_open, config.get(), &client);
        handle_.reset(client);
    }
    // With the folder that the operators hand over, for an engine at `site`.
    static Client open(const std::string &folder, const std::string &site) {
        return Client(Config().folder(folder, site));
    }

    // Checks that the client reaches a cluster, without taking a license.
    ClusterCheck check() {
        lh_check *result = nullptr;
        detail::call(lh_client_check, get(), &result);
        const detail::Owner<lh_check, lh_check_free> owner(result);
        std::vector<std::string> features(result->features,
                                          result->features + result->feature_count);
        return {result->address,     result->cluster_id,         result->site,
                std::move(features), result->is_vendor_verified, result->is_provisional};
    }
    // Checks whether the client reaches each site.
    std::vector<SiteCheck> check_sites() {
        lh_sites *result = nullptr;
        detail::call(lh_client_check_sites, get(), &result);
        const detail::Owner<lh_sites, lh_sites_free> owner(result);
        std::vector<SiteCheck> sites;
        std::for_each(result->sites, result->sites + result->count, [&](const lh_site &it) {
            sites.push_back({it.name, it.reach, it.detail});
        });
        return sites;
    }
    // Checks out all lines or none, such as `{{"asr.tier1", 1}}`. Waits up to `wait` for units.
    [[nodiscard]] License checkout(const std::vector<lh_line> &lines, Milliseconds wait = {}) {
        return checkout_for({}, lines, wait);
    }
    // The same for a call of a tenant, such as "acme".
    [[nodiscard]] License checkout_for(const std::string &tenant, const std::vector<lh_line> &lines,
                                       Milliseconds wait = {}) {
        lh_license *license = nullptr;
        detail::call(lh_checkout_for, get(), tenant.c_str(), lines.data(), lines.size(),
                     detail::to_ms(wait), &license);
        return License(license);
    }
    // The same if the engine has a fallback, such as the next tier.
    [[nodiscard]] License checkout_optional(const std::vector<lh_line> &lines,
                                            Milliseconds wait = {},
                                            const std::string &tenant = {}) {
        lh_license *license = nullptr;
        detail::call(lh_checkout_optional, get(), tenant.c_str(), lines.data(), lines.size(),
                     detail::to_ms(wait), &license);
        return License(license);
    }
    lh_state state() const {
        lh_state result{};
        detail::call(lh_client_state, get(), &result);
        return result;
    }
    lh_counts counts() const {
        lh_counts result{};
        detail::call(lh_client_counts, get(), &result);
        return result;
    }
    void flush(Milliseconds timeout) {
        detail::call(lh_client_flush, get(), detail::to_ms(timeout));
    }
    // Unlike the destructor, this throws if no node has confirmed the last work.
    void close(Milliseconds timeout) {
        detail::call(lh_client_close, get(), detail::to_ms(timeout));
    }
    lh_client *get() const noexcept {
        return handle_.get();
    }

  private:
    detail::Owner<lh_client, lh_client_free> handle_;
};

} // namespace leasehold

#endif
