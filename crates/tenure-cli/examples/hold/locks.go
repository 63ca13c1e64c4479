// A Go client for `tenure hold --many --protocol 2`, with a lock and a scheduled job. It needs Go 1.27 and no module.
// Copy this file into your package. hold.go shows how to use it.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime/debug"
	"sync"
	"syscall"
	"time"
)

// closeTimeout bounds the wait for a helper that is stalled. It still releases its locks when it continues.
const closeTimeout = 5 * time.Second

// Fields are those of a request, such as "key", "ttl_ms" and "schedule". docs/reference/protocol.md lists them.
// A time.Duration is sent as milliseconds. This client does not support the policy "run_without_lock_ms".
type Fields map[string]any

// Lease describes a grant. Send its token with each write, so that the resource can reject a stale holder.
type Lease struct {
	Token       int64     `json:"token,string"`
	ScheduledAt time.Time `json:"scheduled_at"`
}

// Work runs under a lock. Its context is cancelled if the lock is lost.
type Work func(ctx context.Context, lease Lease) error

// Error has one of the protocol's kinds, such as "busy", "unavailable" or "lost".
type Error struct {
	Kind    string `json:"kind"`
	Message string `json:"message"`
}

func (e *Error) Error() string { return e.Message }

func lost(cause string) error { return &Error{"lost", "the lock was lost: " + cause} }

type event struct {
	Lease
	Error
	ID           int    `json:"id"`
	Event        string `json:"event"`
	Cause        string `json:"cause"`
	ReleaseError *Error `json:"error"`
	BootMs       int64  `json:"boot_ms"`
	ValidMs      int64  `json:"valid_ms"`
	ValidUntilMs int64  `json:"valid_until_boot_ms"`
}

type request struct {
	id      int
	granted chan Lease
	final   chan event
	// expiry fires when the lease's validity ends, even if the helper is stalled. Only the reader uses it.
	expiry *time.Timer
	held   context.Context
	lose   context.CancelCauseFunc
}

// Client serves all locks of a program. Its zero value uses the store in TENURE_URL or TENURE_URL_FILE. It starts the
// helper when it needs one. The helper releases all locks when this program exits for any reason.
type Client struct {
	mutex  sync.Mutex
	input  io.WriteCloser
	open   map[int]*request
	lastID int
	// exited is closed when the helper has exited.
	exited chan struct{}
	// written is closed when all lines so far have been written.
	written chan struct{}
}

// WithLock waits for a lock until ctx ends, runs work, and releases the lock.
func (c *Client) WithLock(ctx context.Context, fields Fields, work Work) error {
	return c.hold(ctx, ctx, "acquire", fields, work)
}

// NextRun waits until a job is due or ctx ends, runs work, and records its result. A job that has started may finish.
func (c *Client) NextRun(ctx context.Context, job Fields, work Work) error {
	return c.hold(ctx, context.WithoutCancel(ctx), "next_run", job, work)
}

// ValidateSchedule rejects a job with a wrong key or schedule. It does not use the store.
func (c *Client) ValidateSchedule(job Fields) error {
	r, err := c.start(context.Background(), "validate_schedule", job)
	if err != nil {
		return err
	}
	if final := <-r.final; final.Event != "done" {
		return &final.Error
	}
	return nil
}

// Close releases all locks, and waits for the helper. Call it after all work has ended. In a container, the helper would
// otherwise be killed with this program.
func (c *Client) Close() {
	c.mutex.Lock()
	exited := c.exited
	c.mutex.Unlock()
	if exited == nil {
		return
	}
	c.enqueue(func(input io.WriteCloser) { _ = input.Close() })
	select {
	case <-exited:
	case <-time.After(closeTimeout):
		fmt.Fprintln(os.Stderr, "tenure: the helper has not exited")
	}
}

func (c *Client) hold(waiting, working context.Context, op string, fields Fields, work Work) (err error) {
	r, err := c.start(working, op, fields)
	if err != nil {
		return err
	}
	defer r.lose(nil)
	var lease Lease
	select {
	case final := <-r.final:
		if final.Event == "failed" {
			return &final.Error
		}
		// The lock was lost before its work could start, which has ended r.held.
	case <-waiting.Done():
	case lease = <-r.granted:
	}
	if waiting.Err() != nil || r.held.Err() != nil {
		// This also releases a grant that is on its way. The caller does not wait for the reply.
		return errors.Join(cmp.Or(waiting.Err(), context.Cause(r.held)), c.send(r.id, "release", Fields{"result": "not_started"}))
	}
	// This also releases the lock of work that panics.
	release := Fields{"result": "failed", "cause": "the job panicked"}
	defer func() { err = errors.Join(err, c.release(r, release)) }()
	err = work(r.held, lease)
	// Every user of the store can read the cause, so it has no message, which may contain secrets.
	release["cause"] = fmt.Sprintf("%T", err)
	if loss := (*Error)(nil); errors.As(context.Cause(r.held), &loss) {
		release["cause"] = loss.Message
	} else if err == nil {
		release["result"] = "succeeded"
	}
	return err
}

// release ends a request, and returns an error if it has failed or its lock was lost. An unconfirmed release is only
// logged, because an error would make the caller repeat work that has finished.
func (c *Client) release(r *request, fields Fields) error {
	if err := c.send(r.id, "release", fields); err != nil {
		return err
	}
	if loss := (*Error)(nil); errors.As(context.Cause(r.held), &loss) {
		return loss
	}
	select {
	case final := <-r.final:
		switch {
		case final.Event == "lost":
			return lost(final.Cause)
		case final.Event == "failed":
			return &final.Error
		case final.ReleaseError != nil:
			fmt.Fprintln(os.Stderr, "tenure: the release was not confirmed:", final.ReleaseError)
		}
	case <-time.After(30 * time.Second):
		fmt.Fprintln(os.Stderr, "tenure: the release was not confirmed: the helper has not replied")
	}
	return nil
}

func (c *Client) start(ctx context.Context, op string, fields Fields) (*request, error) {
	_, hasID := fields["id"]
	_, hasOp := fields["op"]
	if hasID || hasOp {
		return nil, &Error{"invalid", `the client sets the fields "id" and "op" itself`}
	}
	r := &request{granted: make(chan Lease, 1), final: make(chan event, 1)}
	r.held, r.lose = context.WithCancelCause(ctx)
	if err := c.register(r); err != nil {
		return nil, err
	}
	return r, c.send(r.id, op, fields)
}

func (c *Client) register(r *request) error {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.open == nil {
		helper := exec.Command("tenure", "hold", "--many", "--protocol", "2")
		helper.Stderr = os.Stderr
		// A new session shields the helper from Ctrl-C, so that the locks outlast this program's shutdown.
		helper.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
		input, inputErr := helper.StdinPipe()
		output, outputErr := helper.StdoutPipe()
		started := time.Now()
		if err := errors.Join(inputErr, outputErr, helper.Start()); err != nil {
			return err
		}
		c.input, c.open, c.exited = input, map[int]*request{}, make(chan struct{})
		go c.read(helper, json.NewDecoder(output), started, c.exited)
	}
	c.lastID++
	r.id = c.lastID
	c.open[r.id] = r
	return nil
}

// send returns no error for a helper that has exited, because the reader then ends all requests.
func (c *Client) send(id int, op string, fields Fields) error {
	object, err := json.Marshal(copyFields(Fields{"op": op}, fields))
	if err != nil {
		return err
	}
	// The ID comes first, so that the helper can end a request whose line is too long.
	line := fmt.Appendf(nil, "{\"id\":%d,%s\n", id, object[1:])
	c.enqueue(func(input io.WriteCloser) { _, _ = input.Write(line) })
	return nil
}

// enqueue uses the helper's input after all earlier calls have. It does not wait, because the helper may be stalled.
func (c *Client) enqueue(use func(input io.WriteCloser)) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	input, earlier, written := c.input, c.written, make(chan struct{})
	c.written = written
	go func() {
		defer close(written)
		if earlier != nil {
			<-earlier
		}
		use(input)
	}()
}

// copyFields converts each time.Duration, which JSON would write as nanoseconds.
func copyFields(target, source Fields) Fields {
	for name, value := range source {
		switch value := value.(type) {
		case time.Duration:
			target[name] = value.Milliseconds()
		case Fields:
			target[name] = copyFields(Fields{}, value)
		case map[string]any:
			target[name] = copyFields(Fields{}, value)
		default:
			target[name] = value
		}
	}
	return target
}

// read passes the helper's events to their requests, until the helper exits.
func (c *Client) read(helper *exec.Cmd, events *json.Decoder, started time.Time, exited chan struct{}) {
	defer close(exited)
	end := event{Event: "failed", Error: Error{"closed", "the helper has exited"}}
	// The helper's clock showed zero no earlier than this.
	var boot time.Time
	for {
		var e event
		if events.Decode(&e) != nil {
			break
		}
		c.mutex.Lock()
		r := c.open[e.ID]
		switch e.Event {
		case "ready":
			boot = started.Add(-time.Duration(e.BootMs+1) * time.Millisecond)
		case "fatal":
			end.Error = e.Error
		case "log", "rejected":
			fmt.Fprintln(os.Stderr, "tenure:", e.Message)
		case "granted", "renewed":
			// The first limit misses the time that the event was unread, and the second misses a suspend.
			validUntil := boot.Add(time.Duration(e.ValidUntilMs) * time.Millisecond)
			if r != nil {
				r.extend(min(time.Duration(e.ValidMs)*time.Millisecond, time.Until(validUntil)), e)
			}
		case "released", "cancelled", "lost", "skipped", "done", "failed":
			if r != nil {
				delete(c.open, e.ID)
				r.finish(e)
			}
		}
		c.mutex.Unlock()
	}
	c.mutex.Lock()
	for _, r := range c.open {
		r.finish(end)
	}
	c.open = nil
	_ = c.input.Close()
	c.mutex.Unlock()
	_ = helper.Wait()
}

func (r *request) extend(validity time.Duration, e event) {
	if e.Event == "renewed" {
		r.expiry.Reset(validity)
		return
	}
	r.expiry = time.AfterFunc(validity, func() { r.lose(lost("expired")) })
	r.granted <- e.Lease
}

func (r *request) finish(e event) {
	if r.expiry != nil {
		r.expiry.Stop()
		if e.Event != "released" {
			r.lose(lost(e.Cause + e.Message))
		}
	}
	r.final <- e
}

// runJob takes a job's runs until ctx ends, and lets a running job finish. It continues after a panic and after any
// error, because even "invalid" can be temporary, as it is during a restore.
func runJob(ctx context.Context, locks *Client, job Fields, work Work) {
	nextRun := func() (err error) {
		defer func() {
			if value := recover(); value != nil {
				err = fmt.Errorf("panic: %v\n%s", value, debug.Stack())
			}
		}()
		return locks.NextRun(ctx, job, work)
	}
	for ctx.Err() == nil {
		if err := nextRun(); err != nil && !errors.Is(err, ctx.Err()) {
			fmt.Fprintf(os.Stderr, "the job %q was not completed: %v\n", job["key"], err)
			select {
			case <-ctx.Done():
			case <-time.After(time.Second):
			}
		}
	}
}
