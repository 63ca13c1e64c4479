// The Go example as a library. languages.rs runs these tests with `tenure` on the path, and Redis in TENURE_URL.
package main

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestDurationsAreSentAsMilliseconds(t *testing.T) {
	var locks Client
	defer locks.Close()
	// As nanoseconds, each of these durations would outlast the context.
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	retry := Fields{"attempts": 2, "interval_ms": 10 * time.Millisecond}
	waits := []Fields{{"wait_ms": time.Second}, {"retry": retry}, {"retry": map[string]any(retry)}}
	err := locks.WithLock(ctx, Fields{"key": "k"}, func(context.Context, Lease) error {
		for _, fields := range waits {
			fields["key"] = "k"
			err := locks.WithLock(ctx, fields, nil)
			if failure := (*Error)(nil); !errors.As(err, &failure) || failure.Kind != "busy" {
				t.Errorf("%v: %v", fields, err)
			}
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
}

func TestBadFieldsFailOnlyTheirRequest(t *testing.T) {
	var locks Client
	defer locks.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	work := func(context.Context, Lease) error { return nil }
	for name, value := range (Fields{"id": 7, "op": "close", "and": []string{strings.Repeat("k", 2<<20)}}) {
		err := locks.WithLock(ctx, Fields{"key": "k", name: value}, work)
		if failure := (*Error)(nil); !errors.As(err, &failure) || failure.Kind != "invalid" {
			t.Errorf("%s: %v", name, err)
		}
	}
	if err := locks.WithLock(ctx, Fields{"key": "k"}, work); err != nil {
		t.Error(err)
	}
}

func TestAStalledHelperBlocksNeitherAWaitNorClose(t *testing.T) {
	// This helper reads nothing and writes nothing, until the test removes its file.
	folder := t.TempDir()
	script := "#!/bin/sh\nwhile [ -e \"$0\" ]; do sleep 0.1; done\n"
	if err := os.WriteFile(filepath.Join(folder, "tenure"), []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", folder+":"+os.Getenv("PATH"))
	var locks Client
	ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
	defer cancel()
	// The line is longer than the pipe can hold.
	err := locks.WithLock(ctx, Fields{"key": "k", "value": strings.Repeat("v", 1<<19)}, nil)
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Error(err)
	}
	locks.Close()
}
