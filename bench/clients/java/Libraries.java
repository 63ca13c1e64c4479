import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.locks.InterProcessReadWriteLock;
import org.apache.curator.framework.recipes.locks.InterProcessSemaphoreV2;
import org.apache.curator.retry.ExponentialBackoffRetry;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.api.RPermitExpirableSemaphore;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/** The lock libraries, each used as its documentation shows. */
final class Libraries {
    /** A client of a lock library. */
    interface Client {
        /** Waits for the lock, and returns the action that releases it. */
        AutoCloseable lock(String key, Workload.Mode mode) throws Exception;
    }

    /** Tenure's default TTL, for a permit that has no default. */
    private static final long TTL_SECONDS = 30;

    private Libraries() {}

    static Client connect(String library, String url) throws InterruptedException {
        return switch (library) {
            case "redisson" -> redisson(url, false);
            case "redisson-fair" -> redisson(url, true);
            case "curator" -> curator(url);
            case "shedlock" -> new ShedLockClient(url);
            default -> throw new IllegalArgumentException(
                    "the library must be redisson, redisson-fair, curator or shedlock, but is " + library);
        };
    }

    private static Client redisson(String url, boolean fair) {
        Config config = new Config();
        config.useSingleServer().setAddress(url);
        RedissonClient redisson = Redisson.create(config);
        Set<String> semaphores = ConcurrentHashMap.newKeySet();
        return (key, mode) -> {
            if (mode == Workload.Mode.PERMIT) {
                // Of Redisson's semaphores, only this one frees the permit of a dead holder.
                RPermitExpirableSemaphore semaphore = redisson.getPermitExpirableSemaphore(key);
                if (semaphores.add(key)) {
                    semaphore.trySetPermits(Workload.PERMITS);
                }
                String permit = semaphore.acquire(TTL_SECONDS, TimeUnit.SECONDS);
                return () -> semaphore.release(permit);
            }
            RLock mutex = fair ? redisson.getFairLock(key) : redisson.getLock(key);
            RLock lock = mode == Workload.Mode.READ ? redisson.getReadWriteLock(key).readLock() : mutex;
            lock.lock();
            return lock::unlock;
        };
    }

    private static Client curator(String url) throws InterruptedException {
        String hosts = url.split("://")[1];
        CuratorFramework curator = CuratorFrameworkFactory.newClient(hosts, new ExponentialBackoffRetry(1000, 3));
        curator.start();
        curator.blockUntilConnected();
        return (key, mode) -> {
            String path = "/curator/" + key;
            if (mode == Workload.Mode.PERMIT) {
                return new InterProcessSemaphoreV2(curator, path, Workload.PERMITS).acquire();
            }
            InterProcessMutex mutex = mode == Workload.Mode.READ
                    ? new InterProcessReadWriteLock(curator, path).readLock()
                    : new InterProcessMutex(curator, path);
            mutex.acquire();
            return mutex::release;
        };
    }
}
