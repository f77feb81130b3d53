//go:build leasehold_static

// This needs its own file, because Go's build cache ignores a tag on a pkg-config line.

package leasehold

// #cgo pkg-config: leasehold-static
import "C"
