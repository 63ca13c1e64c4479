import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.ExponentialBackoffRetry;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/** The lock libraries, each used as its documentation shows. */
final class Libraries {
    /** A client of a lock library. */
    interface Client {
        /** Waits for the lock, and returns the action that releases it. */
        AutoCloseable lock(String key) throws Exception;
    }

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
        return key -> {
            RLock lock = fair ? redisson.getFairLock(key) : redisson.getLock(key);
            lock.lock();
            return lock::unlock;
        };
    }

    private static Client curator(String url) throws InterruptedException {
        String hosts = url.split("://")[1];
        CuratorFramework curator = CuratorFrameworkFactory.newClient(hosts, new ExponentialBackoffRetry(1000, 3));
        curator.start();
        curator.blockUntilConnected();
        return key -> {
            InterProcessMutex mutex = new InterProcessMutex(curator, "/curator/" + key);
            mutex.acquire();
            return mutex::release;
        };
    }
}
