// Converts the arguments of the C library.

package leasehold

// #include <stdint.h>
// #include <stdlib.h>
import "C"

import (
	"math"
	"strings"
	"time"
	"unsafe"
)

// cStrings owns copies of strings for the C library.
type cStrings struct {
	copies []*C.char
	// Set if a string has a zero byte, at which C would silently cut it.
	err error
}

func (s *cStrings) required(name, text string) *C.char {
	if strings.ContainsRune(text, 0) {
		s.err = invalid("%s contains a zero byte", name)
	}
	copied := C.CString(text)
	s.copies = append(s.copies, copied)
	return copied
}

// optional returns NULL for an empty string.
func (s *cStrings) optional(name, text string) *C.char {
	if text == "" {
		return nil
	}
	return s.required(name, text)
}

func (s *cStrings) free() {
	for _, copied := range s.copies {
		C.free(unsafe.Pointer(copied))
	}
}

// addressOf returns NULL if there are no bytes.
func addressOf(bytes []byte) unsafe.Pointer {
	if len(bytes) == 0 {
		return nil
	}
	// cgo rejects bytes that are part of a struct with pointers, so it gets a copy.
	return unsafe.Pointer(&append([]byte(nil), bytes...)[0])
}

// milliseconds rounds up, because 0 has a meaning of its own, and saturates at both ends.
func milliseconds(duration time.Duration) C.uint32_t {
	rounded := math.Ceil(float64(duration) / float64(time.Millisecond))
	return C.uint32_t(math.Max(0, math.Min(rounded, math.MaxUint32)))
}
