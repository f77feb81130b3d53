package leasehold

// #include "callbacks.h"
import "C"

import (
	"log"
	"runtime/cgo"
	"time"
)

// Level is the severity of a log line.
type Level string

// The levels of log lines.
const (
	LevelError   Level = "error"
	LevelWarning Level = "warning"
	LevelInfo    Level = "info"
)

// logger calls Config.Log on its own goroutine, so that a slow log delays no checkout.
type logger struct {
	lines     chan logLine
	recipient cgo.Handle // That of lines.
	stopped   chan struct{}
}

type logLine struct {
	level Level
	text  string
}

// As in the C library, further lines are dropped.
const unwrittenLinesMax = 1000

func startLogger(config *C.lh_config, write func(Level, string)) *logger {
	if write == nil {
		write = writeToStandardLogger
	}
	lines := make(chan logLine, unwrittenLinesMax)
	l := &logger{lines: lines, recipient: cgo.NewHandle(lines), stopped: make(chan struct{})}
	C.set_log(config, C.uintptr_t(l.recipient))
	go func() {
		defer close(l.stopped)
		for line := range lines {
			write(line.level, line.text)
		}
	}()
	return l
}

func writeToStandardLogger(level Level, text string) {
	if level != LevelInfo {
		log.Printf("leasehold: %s: %s", level, text)
	}
}

// The wait needs a limit, because Config.Log may itself be waiting for Close.
const lastLinesTimeout = time.Second

// stop waits until the last lines are written. The library must have run its last callback.
func (l *logger) stop() {
	l.recipient.Delete()
	close(l.lines)
	select {
	case <-l.stopped:
	case <-time.After(lastLinesTimeout):
	}
}

//export leaseholdOnLog
func leaseholdOnLog(recipient C.uintptr_t, level C.lh_level, text *C.char) {
	line := logLine{LevelInfo, C.GoString(text)}
	switch level {
	case C.LH_ERROR:
		line.level = LevelError
	case C.LH_WARNING:
		line.level = LevelWarning
	}
	select {
	case cgo.Handle(recipient).Value().(chan logLine) <- line:
	default:
	}
}
