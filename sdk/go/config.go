package leasehold

// #include <leasehold.h>
import "C"

import (
	"fmt"
	"time"
)

// Config has the settings of a client. It needs Folder or Nodes.
type Config struct {
	// The folder that the operators hand over. It supplies Nodes and TLS, unless these are set.
	Folder string
	// A folder for the work that no node confirms in a flush or close. The next client with that
	// folder sends it. Engines with the same certificate name may share one.
	StateDir string
	// 1 to 64 nodes, at least one of each site.
	Nodes []Node
	// The engine's own site. The client prefers its nodes.
	Site string
	// If true, the client does not ask for the cluster's other nodes, and uses only Nodes.
	OnlyListedNodes bool
	// If nil, and without Folder, the client connects in plain text, and only to loopback.
	TLS *TLS
	// The contents of 1 to 16 public key files. Unless this is nil, the client uses only nodes that
	// prove that this vendor licenses their cluster, which needs TLS. Embed the keys in the engine,
	// because a customer can replace a file.
	VendorKeys [][]byte
	// YYYY-MM-DD. Licenses whose maintenance ended before that day are not granted.
	BuildDate string
	// Such as "14.1.100". The cluster reports it to the vendor.
	EngineVersion string
	// The time to connect (1 s), for one request (2 s), and for all attempts of a checkout (5 s).
	// Zero selects the default.
	ConnectTimeout, RequestTimeout, CheckoutTimeout time.Duration
	// Log gets lines for your log, such as a lapsed license, on a goroutine of its own. If it is
	// nil, errors and warnings go to the standard logger.
	Log func(level Level, text string)
}

// Node is a node of the cluster.
type Node struct {
	Address string // host:port
	Site    string // Optional.
}

// TLS has the CA, and the engine's certificate and key if nodes require them. Give either files or
// their contents.
type TLS struct {
	// PEM files, which the client reads again for each new connection.
	CAFile, CertificateFile, KeyFile string
	// The contents of these files. To use a renewed certificate, open a new client.
	CAPEM, CertificatePEM, KeyPEM []byte
	// The name in the nodes' certificates, if that is not the host of their addresses.
	ServerName string
}

// Format omits the key, so that the settings are safe to print.
func (t TLS) Format(to fmt.State, _ rune) { fmt.Fprintf(to, "{ServerName:%s ...}", t.ServerName) }

func (c *Config) copyTo(native *C.lh_config) error {
	if c.VendorKeys != nil && len(c.VendorKeys) == 0 {
		return invalid("VendorKeys is empty: expected 1 to 16 keys")
	}
	for _, timeout := range []time.Duration{c.ConnectTimeout, c.RequestTimeout, c.CheckoutTimeout} {
		if timeout < 0 {
			return invalid("the timeout %v is negative: expected 0 or more", timeout)
		}
	}
	var texts cStrings
	defer texts.free()
	for _, node := range c.Nodes {
		address := texts.required("a node's address", node.Address)
		C.lh_config_add_node(native, address, texts.optional("a node's site", node.Site))
	}
	site := texts.optional("Site", c.Site)
	C.lh_config_set_site(native, site)
	if c.Folder != "" {
		C.lh_config_set_folder(native, texts.required("Folder", c.Folder), site)
	}
	C.lh_config_set_state_dir(native, texts.optional("StateDir", c.StateDir))
	C.lh_config_set_learns_nodes(native, C.bool(!c.OnlyListedNodes))
	for _, key := range c.VendorKeys {
		C.lh_config_add_vendor_key(native, addressOf(key), C.size_t(len(key)))
	}
	C.lh_config_set_build_date(native, texts.optional("BuildDate", c.BuildDate))
	C.lh_config_set_engine_version(native, texts.optional("EngineVersion", c.EngineVersion))
	C.lh_config_set_deadlines(native, milliseconds(c.ConnectTimeout),
		milliseconds(c.RequestTimeout), milliseconds(c.CheckoutTimeout))
	if texts.err != nil || c.TLS == nil {
		return texts.err
	}
	return c.TLS.copyTo(native)
}

func (t *TLS) copyTo(native *C.lh_config) error {
	var texts cStrings
	defer texts.free()
	serverName := texts.optional("ServerName", t.ServerName)
	hasFiles := t.CAFile != "" || t.CertificateFile != "" || t.KeyFile != ""
	hasPEM := t.CAPEM != nil || t.CertificatePEM != nil || t.KeyPEM != nil
	switch {
	case hasFiles && hasPEM:
		return invalid("TLS has both files and PEM: give only one of them")
	case t.CAFile != "":
		C.lh_config_set_tls(native, texts.required("CAFile", t.CAFile),
			texts.optional("CertificateFile", t.CertificateFile),
			texts.optional("KeyFile", t.KeyFile), serverName)
	case len(t.CAPEM) > 0:
		C.lh_config_set_tls_pem(native, addressOf(t.CAPEM), C.size_t(len(t.CAPEM)),
			addressOf(t.CertificatePEM), C.size_t(len(t.CertificatePEM)),
			addressOf(t.KeyPEM), C.size_t(len(t.KeyPEM)), serverName)
	default:
		return invalid("TLS has no CA: set CAFile or CAPEM")
	}
	return texts.err
}
