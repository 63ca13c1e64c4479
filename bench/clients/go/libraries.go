package main

import (
	"context"
	"log"
	"time"

	"github.com/bsm/redislock"
	"github.com/go-redis/redis_rate/v10"
	"github.com/go-redsync/redsync/v4"
	pool "github.com/go-redsync/redsync/v4/redis"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidislock"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// ttl is Tenure's default TTL, for the libraries that have no default.
const ttl = 30 * time.Second

// unreachedLimit is the rate per second and the burst of a limit that no round reaches. The Rust program has the same
// value.
const unreachedLimit = 1_000_000

// rueidisWaitLimit is how long a waiter of rueidislock waits before it starts again.
const rueidisWaitLimit = time.Second

// A client waits for a lock, or takes a unit of a rate limit, and returns the function that releases it.
type client func(key string) (unlock func())

func connect(library string, hosts []string) client {
	switch library {
	case "redsync":
		return connectRedsync(hosts)
	case "redislock":
		return connectRedislock(hosts[0])
	case "rueidislock":
		return connectRueidislock(hosts)
	case "concurrency":
		return connectEtcd(hosts)
	case "redis_rate":
		return connectRedisRate(hosts[0])
	}
	log.Fatalf("the library must be redsync, redislock, rueidislock, concurrency or redis_rate, but is %s", library)
	return nil
}

func connectRedsync(hosts []string) client {
	var pools []pool.Pool
	for _, host := range hosts {
		pools = append(pools, goredis.NewPool(redis.NewClient(&redis.Options{Addr: host})))
	}
	locks := redsync.New(pools...)
	return func(key string) func() {
		mutex := locks.NewMutex(key)
		// Lock gives up after 32 attempts, whereas the other libraries keep waiting.
		for mutex.Lock() != nil {
		}
		return func() {
			_, err := mutex.Unlock()
			check(err)
		}
	}
}

func connectRedislock(host string) client {
	locks := redislock.New(redis.NewClient(&redis.Options{Addr: host}))
	// The library does not wait by default. Its examples poll every 100 ms or more, which would give fewer handoffs.
	options := &redislock.Options{RetryStrategy: redislock.LinearBackoff(10 * time.Millisecond)}
	return func(key string) func() {
		lock, err := locks.Obtain(context.Background(), key, ttl, options)
		check(err)
		return func() { check(lock.Release(context.Background())) }
	}
}

func connectRueidislock(hosts []string) client {
	// The library's README recommends these options for one server of version 7.0.5 or later.
	locks, err := rueidislock.NewLocker(rueidislock.LockerOption{
		ClientOption:   rueidis.ClientOption{InitAddress: hosts},
		KeyMajority:    1,
		NoLoopTracking: true,
	})
	check(err)
	return func(key string) func() {
		// A waiter can miss its wakeup, and would then wait forever. A deadline would also shorten the lock's
		// validity, so a timer cancels the wait instead.
		for {
			waiting, cancel := context.WithCancel(context.Background())
			timer := time.AfterFunc(rueidisWaitLimit, cancel)
			_, unlock, err := locks.WithContext(waiting, key)
			if timer.Stop() {
				check(err)
				return unlock
			}
			if err == nil {
				unlock()
			}
		}
	}
}

func connectRedisRate(host string) client {
	limiter := redis_rate.NewLimiter(redis.NewClient(&redis.Options{Addr: host}))
	limit := redis_rate.Limit{Rate: unreachedLimit, Burst: unreachedLimit, Period: time.Second}
	return func(key string) func() {
		result, err := limiter.Allow(context.Background(), key, limit)
		check(err)
		// A denial writes nothing, so it is cheaper than a grant and would inflate the rate.
		if result.Allowed == 0 {
			log.Fatal("a take was denied, but the workload must measure only grants")
		}
		return func() {}
	}
}

func connectEtcd(hosts []string) client {
	connection, err := etcd.New(etcd.Config{Endpoints: hosts})
	check(err)
	session, err := concurrency.NewSession(connection)
	check(err)
	return func(key string) func() {
		mutex := concurrency.NewMutex(session, key)
		check(mutex.Lock(context.Background()))
		return func() { check(mutex.Unlock(context.Background())) }
	}
}
