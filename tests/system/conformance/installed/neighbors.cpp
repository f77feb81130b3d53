// Linked into an engine together with the static library. Before `main`, it uses libraries whose
// names could clash with that one's: OpenSSL, another Rust library and a static libstdc++.
#include <cassert>
#include <string>

// OpenSSL's own names begin with `lh_`, too.
#include <leasehold.hpp>
#include <openssl/ssl.h>

extern "C" bool neighbor_catches_a_panic();

[[gnu::constructor]] static void use_neighbors() {
    // The destructor of a thread-local value needs glibc's __cxa_thread_atexit_impl.
    thread_local std::string version = OpenSSL_version(OPENSSL_VERSION);
    assert(version.rfind("OpenSSL", 0) == 0);
    SSL_CTX *context = SSL_CTX_new(TLS_client_method());
    assert(context != nullptr);
    SSL_CTX_free(context);
    assert(neighbor_catches_a_panic());
}
