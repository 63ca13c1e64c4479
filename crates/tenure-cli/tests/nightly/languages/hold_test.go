// The Go example as a library. languages.rs runs these tests with `tenure` on the path, and Redis in TENURE_URL.
package main

import (
	"context"
	"errors"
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
