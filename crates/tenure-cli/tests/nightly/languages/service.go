// The Go service of story.rs. It is built together with the client, as a user copies it.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	var locks Client
	defer locks.Close()
	job := Fields{"key": "report", "schedule": "* * * * *", "max_hold_ms": 8 * time.Second}
	exit(locks.ValidateSchedule(job))
	runJob(ctx, &locks, job, report)
}

func report(ctx context.Context, lease Lease) error {
	behavior, err := os.ReadFile("behavior")
	exit(err)
	note("started", lease)
	switch string(behavior) {
	case "fail":
		return errors.New("secret")
	case "panic":
		panic("secret")
	case "hang":
		<-ctx.Done()
		return ctx.Err()
	}
	for {
		if _, err := os.Stat("pause"); err != nil {
			break
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(20 * time.Millisecond):
		}
	}
	note("finished", lease)
	return nil
}

func note(log string, lease Lease) {
	file, err := os.OpenFile(log, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	exit(err)
	defer file.Close()
	_, err = fmt.Fprintln(file, os.Getenv("TENURE_TEST_REPLICA"), lease.Token, lease.ScheduledAt.Unix())
	exit(err)
}

func exit(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
