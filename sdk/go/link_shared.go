//go:build !leasehold_static

package leasehold

// #cgo pkg-config: leasehold
import "C"
