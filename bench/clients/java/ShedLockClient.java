import com.zaxxer.hikari.HikariConfig;
import com.zaxxer.hikari.HikariDataSource;
import java.net.URI;
import java.time.Duration;
import java.time.Instant;
import java.util.Optional;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.provider.jdbctemplate.JdbcTemplateLockProvider;
import org.springframework.jdbc.core.JdbcTemplate;

/** ShedLock's JDBC provider on PostgreSQL. It keeps its locks in a table, and commits each change durably. */
final class ShedLockClient implements Libraries.Client {
    /** Tenure's default TTL. */
    private static final Duration TTL = Duration.ofSeconds(30);
    /** ShedLock never waits for a lock, so the caller polls. The Go program uses the same interval. */
    private static final long RETRY_MILLIS = 10;
    /** The pool grows to one connection per task. It stays open while other clients run, so it must leave them room. */
    private static final int MAX_CONNECTIONS = 32;

    private static final String CREATE_TABLE = """
            create table if not exists shedlock (
                name varchar(64) primary key,
                lock_until timestamp not null,
                locked_at timestamp not null,
                locked_by varchar(255) not null
            )""";

    private final LockProvider provider;

    ShedLockClient(String url) {
        JdbcTemplate jdbc = new JdbcTemplate(pool(URI.create(url)));
        jdbc.execute(CREATE_TABLE);
        provider = new JdbcTemplateLockProvider(
                JdbcTemplateLockProvider.Configuration.builder().withJdbcTemplate(jdbc).usingDbTime().build());
    }

    private static HikariDataSource pool(URI url) {
        HikariConfig config = new HikariConfig();
        config.setJdbcUrl("jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath());
        config.setUsername(url.getUserInfo());
        config.setMinimumIdle(1);
        config.setMaximumPoolSize(MAX_CONNECTIONS);
        return new HikariDataSource(config);
    }

    @Override
    public AutoCloseable lock(String key, Workload.Mode mode) throws InterruptedException {
        while (true) {
            Optional<SimpleLock> lock = provider.lock(new LockConfiguration(Instant.now(), key, TTL, Duration.ZERO));
            if (lock.isPresent()) {
                return lock.get()::unlock;
            }
            Thread.sleep(RETRY_MILLIS);
        }
    }
}
