// Licenses for a Go engine, through the C library. Copy this file into your engine.

package main

// #cgo pkg-config: leasehold
// #include <stdlib.h>
// #include <leasehold.h>
import "C"

import (
	"fmt"
	"runtime"
	"sync"
	"time"
	"unsafe"
)

// Error is a failure of the library.
type Error struct {
	Status     string // Such as DENIED or UNAVAILABLE.
	Reason     string // With DENIED: such as EXHAUSTED.
	Rule       string // If the policy for tenants is the cause: such as CAP_REACHED.
	RetryAfter time.Duration
	Text       string
}

func (e *Error) Error() string { return e.Text }

// Settings are those of a client.
type Settings struct {
	Nodes map[string]string // The site of each node, by its host:port.
	Site  string            // The engine's own site.
	// PEM files. Without them, connections are not encrypted.
	CA, Certificate, Key string
	// The contents of these three files, in place of their paths.
	CAPEM, CertificatePEM, KeyPEM []byte
	// The contents of 1 to 16 public key files, compiled in with go:embed. Unless this is nil, the
	// client uses only nodes that prove that this vendor licenses their cluster. This needs TLS.
	VendorKeys [][]byte
	// Three numbers, such as 14.1.100, which the cluster reports to the vendor. Optional.
	EngineVersion string
}

// Format prints the settings without the key, so that they are safe to log.
func (s Settings) Format(to fmt.State, _ rune) {
	fmt.Fprintf(to, "{Nodes:%v Site:%s TLS:%t}", s.Nodes, s.Site, s.hasFiles() || s.hasPEM())
}

func (s Settings) hasFiles() bool { return s.CA+s.Certificate+s.Key != "" }
func (s Settings) hasPEM() bool   { return s.CAPEM != nil || s.CertificatePEM != nil || s.KeyPEM != nil }

// ClusterCheck is the result of Check.
type ClusterCheck struct {
	Address, ClusterID, Site string   // Those of the node that answered.
	IsVendorVerified         bool     // False only if the client has no vendor keys.
	Features                 []string // What this engine may use there. All units may be in use.
	IsProvisional            bool     // The node has no recent contact with a leader, so Features may change.
}

// Client is for the whole process. Any goroutine may use it, also after Close.
type Client struct {
	handle *C.lh_client
	closed sync.Once
}

// License is renewed until Checkin. Any goroutine may use it, also after that.
type License struct {
	handle    *C.lh_license
	checkedIn sync.Once
}

// Open does not wait: the client connects with its first checkout.
func Open(settings Settings) (*Client, error) {
	if settings.hasFiles() && settings.hasPEM() {
		return nil, &Error{Status: "INVALID", Reason: "UNSPECIFIED", Text: "give the certificates and the key either as files or as PEM"}
	}
	if settings.VendorKeys != nil && len(settings.VendorKeys) == 0 {
		return nil, &Error{Status: "INVALID", Reason: "UNSPECIFIED", Text: "VendorKeys is empty: expected 1 to 16 keys"}
	}
	var texts cTexts
	defer texts.free()
	config := C.lh_config_new()
	defer C.lh_config_free(config)
	for address, site := range settings.Nodes {
		C.lh_config_add_node(config, texts.of(address), texts.of(site))
	}
	C.lh_config_set_site(config, texts.of(settings.Site))
	C.lh_config_set_engine_version(config, texts.of(settings.EngineVersion))
	if settings.hasFiles() {
		C.lh_config_set_tls(config, texts.of(settings.CA), texts.of(settings.Certificate), texts.of(settings.Key), nil)
	}
	if settings.hasPEM() {
		ca, caSize := cBytes(settings.CAPEM)
		certificate, certificateSize := cBytes(settings.CertificatePEM)
		key, keySize := cBytes(settings.KeyPEM)
		C.lh_config_set_tls_pem(config, ca, caSize, certificate, certificateSize, key, keySize, nil)
	}
	for _, vendorKey := range settings.VendorKeys {
		key, keySize := cBytes(vendorKey)
		C.lh_config_add_vendor_key(config, key, keySize)
	}
	var client Client
	var failure C.lh_error
	if C.lh_client_open(config, &client.handle, &failure) != C.LH_OK {
		return nil, errorOf(&failure)
	}
	return &client, nil
}

// Check asks whether the client reaches a cluster, and which features it may use. It takes no license.
func (c *Client) Check() (*ClusterCheck, error) {
	defer runtime.KeepAlive(c)
	var answer *C.lh_check
	var failure C.lh_error
	if C.lh_client_check(c.handle, &answer, &failure) != C.LH_OK {
		return nil, errorOf(&failure)
	}
	defer C.lh_check_free(answer)
	result := ClusterCheck{
		Address:          C.GoString(answer.address),
		ClusterID:        C.GoString(answer.cluster_id),
		Site:             C.GoString(answer.site),
		IsVendorVerified: bool(answer.is_vendor_verified),
		IsProvisional:    bool(answer.is_provisional),
	}
	for _, feature := range unsafe.Slice(answer.features, answer.feature_count) {
		result.Features = append(result.Features, C.GoString(feature))
	}
	return &result, nil
}

// Checkout gets the units of each feature, all or none. If they are in use, it waits up to `wait`.
func (c *Client) Checkout(units map[string]uint64, wait time.Duration) (*License, error) {
	return c.CheckoutFor("", units, wait)
}

// CheckoutFor is Checkout for a call of a tenant. A name that the policy does not declare counts as none.
func (c *Client) CheckoutFor(tenant string, units map[string]uint64, wait time.Duration) (*License, error) {
	defer runtime.KeepAlive(c)
	var texts cTexts
	defer texts.free()
	var lines []C.lh_line
	for feature, count := range units {
		lines = append(lines, C.lh_line{feature: texts.of(feature), units: C.uint64_t(count)})
	}
	// With this, the array has an address even if there is no feature.
	lines = append(lines, C.lh_line{})
	var license License
	var failure C.lh_error
	if C.lh_checkout_for(c.handle, texts.of(tenant), &lines[0], C.size_t(len(units)), C.uint32_t(wait.Milliseconds()), &license.handle, &failure) != C.LH_OK {
		return nil, errorOf(&failure)
	}
	return &license, nil
}

// Close checks all licenses in, and waits up to 5 s until nodes have confirmed that and all work.
func (c *Client) Close() error {
	var failure C.lh_error
	status := C.lh_client_close(c.handle, 5000, &failure)
	// Other goroutines may still use the client, so the garbage collector frees it.
	c.closed.Do(func() { runtime.SetFinalizer(c, func(c *Client) { C.lh_client_free(c.handle) }) })
	if status != C.LH_OK {
		return errorOf(&failure)
	}
	return nil
}

// IsValid says whether the engine may start work with the license.
func (l *License) IsValid() bool {
	defer runtime.KeepAlive(l)
	return bool(C.lh_license_is_valid(l.handle))
}

// Eviction is EVICTED or TOO_OLD if the license was taken back for good, and otherwise empty.
func (l *License) Eviction() string {
	defer runtime.KeepAlive(l)
	return ruleName(C.lh_license_eviction(l.handle))
}

// Report counts work for the vendor's bill.
func (l *License) Report(feature string, recognitions, syntheses, cpaResults uint64) error {
	defer runtime.KeepAlive(l)
	var texts cTexts
	defer texts.free()
	var failure C.lh_error
	if C.lh_license_report(l.handle, texts.of(feature), C.uint64_t(recognitions), C.uint64_t(syntheses), C.uint64_t(cpaResults), &failure) != C.LH_OK {
		return errorOf(&failure)
	}
	return nil
}

// Checkin returns the units in the background.
func (l *License) Checkin() {
	C.lh_license_checkin(l.handle)
	// Other goroutines may still use the license, so the garbage collector frees it.
	l.checkedIn.Do(func() { runtime.SetFinalizer(l, func(l *License) { C.lh_license_free(l.handle) }) })
}

func errorOf(failure *C.lh_error) error {
	return &Error{
		Status:     C.GoString(C.lh_status_name(failure.status)),
		Reason:     C.GoString(C.lh_reason_name(failure.reason)),
		Rule:       ruleName(failure.rule),
		RetryAfter: time.Duration(failure.retry_after_ms) * time.Millisecond,
		Text:       C.GoString(&failure.text[0]),
	}
}

func ruleName(rule C.lh_rule) string {
	if rule == C.LH_RULE_NONE {
		return ""
	}
	return C.GoString(C.lh_rule_name(rule))
}

// cBytes lends bytes to the C library for one call. It returns NULL if there are none.
func cBytes(bytes []byte) (unsafe.Pointer, C.size_t) {
	if len(bytes) == 0 {
		return nil, 0
	}
	return unsafe.Pointer(&bytes[0]), C.size_t(len(bytes))
}

// cTexts are copies of strings for the C library.
type cTexts []*C.char

// of returns NULL for an empty string.
func (t *cTexts) of(text string) *C.char {
	if text == "" {
		return nil
	}
	*t = append(*t, C.CString(text))
	return (*t)[len(*t)-1]
}

func (t *cTexts) free() {
	for _, text := range *t {
		C.free(unsafe.Pointer(text))
	}
}
