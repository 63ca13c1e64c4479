// Demonstrates the Go client in locks.go.
//
//	TENURE_URL=redis://localhost go run hold.go locks.go KEY SECONDS            holds a lock for some seconds
//	TENURE_URL=redis://localhost go run hold.go locks.go KEY SECONDS SCHEDULE   runs a job that takes so long, until Ctrl-C
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"
)

func main() {
	if len(os.Args) < 3 {
		exit(errors.New("usage: hold KEY SECONDS [SCHEDULE]"))
	}
	seconds, err := strconv.ParseFloat(os.Args[2], 64)
	exit(err)
	work := func(ctx context.Context, lease Lease) error {
		fmt.Println("granted with token", lease.Token)
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(time.Duration(seconds * float64(time.Second))):
			return nil
		}
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	var locks Client
	defer locks.Close()
	if len(os.Args) > 3 {
		// Without a time limit, a run that hangs would block the job on all replicas.
		job := Fields{"key": os.Args[1], "schedule": os.Args[3], "max_hold_ms": time.Hour}
		// A misspelled schedule stops the deployment. In a service, each job then gets its own goroutine.
		exit(locks.ValidateSchedule(job))
		runJob(ctx, &locks, job, work)
	} else if err := locks.WithLock(ctx, Fields{"key": os.Args[1], "ttl_ms": 3000}, work); err != nil {
		exit(fmt.Errorf("the lock was not acquired, or not kept: %w", err))
	} else {
		fmt.Println("released")
	}
}

func exit(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
