import java.lang.management.ManagementFactory;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicInteger;

/** One round of lock/unlock cycles, and its reply. */
final class Round {
    private static final ExecutorService THREADS = Executors.newCachedThreadPool();
    private static final AtomicInteger ROUNDS = new AtomicInteger();

    /** What one task has done: the cycles that count toward the rate, and the wait of every cycle in nanoseconds. */
    private record Tally(int counted, List<Long> waits) {}

    private final Workload workload;
    private final long milliseconds;
    private final String prefix = "k" + ProcessHandle.current().pid() + "-" + ROUNDS.getAndIncrement();
    private final AtomicInteger lastHolder = new AtomicInteger(-1);

    Round(Workload workload, long milliseconds) {
        this.workload = workload;
        this.milliseconds = milliseconds;
    }

    /** Runs one thread for each task, and prints the reply. */
    void run(List<Libraries.Client> clients, int tasks) throws Exception {
        System.out.println("started");
        long cpuAtStart = cpuNanos();
        long compilationAtStart = compilationMillis();
        long end = System.nanoTime() + milliseconds * 1_000_000;
        List<Future<Tally>> running = new ArrayList<>();
        for (int task = 0; task < tasks; task++) {
            int number = task;
            running.add(THREADS.submit(() -> runTask(number, clients.get(number % clients.size()), end)));
        }
        List<Tally> tallies = new ArrayList<>();
        for (Future<Tally> task : running) {
            tallies.add(task.get());
        }
        int groups = workload.hasHotKey() ? clients.size() : tasks;
        report(tallies, groups, cpuNanos() - cpuAtStart, compilationMillis() - compilationAtStart);
    }

    private Tally runTask(int task, Libraries.Client client, long end) throws Exception {
        int counted = 0;
        List<Long> waits = new ArrayList<>();
        // Every task runs at least one cycle, so that even a short warm-up opens all connections.
        while (waits.isEmpty() || System.nanoTime() < end) {
            String key = workload == Workload.FREE ? prefix + "-" + task + "-" + waits.size() : prefix;
            long requested = System.nanoTime();
            AutoCloseable held = client.lock(key, workload.mode);
            long granted = System.nanoTime();
            waits.add(granted - requested);
            boolean isNewHolder = workload != Workload.CONTENDED || lastHolder.getAndSet(task) != task;
            workload.work(granted);
            // Counting the grants of a hot key would let a round exceed the limit that its work sets.
            long countedAt = workload.hasHotKey() ? System.nanoTime() : granted;
            if (isNewHolder && countedAt < end) {
                counted++;
            }
            held.close();
        }
        return new Tally(counted, waits);
    }

    /** The tasks belong to the groups in turn, and fairness compares those. */
    private void report(List<Tally> tallies, int groups, long cpuNanos, long compilationMillis) {
        int counted = 0;
        List<Long> waits = new ArrayList<>();
        List<Integer> shares = new ArrayList<>(Collections.nCopies(groups, 0));
        for (int task = 0; task < tallies.size(); task++) {
            Tally tally = tallies.get(task);
            counted += tally.counted();
            waits.addAll(tally.waits());
            shares.set(task % groups, shares.get(task % groups) + tally.waits().size());
        }
        Collections.sort(waits);
        System.out.printf(
                Locale.ROOT,
                "{\"cycles\":%d,\"per_second\":%f,\"cpu_seconds\":%f,\"p99_ms\":%f,\"max_ms\":%f,"
                        + "\"fewest\":%d,\"most\":%d,\"compilation_ms\":%d}%n",
                waits.size(),
                counted * 1e3 / milliseconds,
                cpuNanos / 1e9,
                waits.get(waits.size() * 99 / 100) / 1e6,
                Collections.max(waits) / 1e6,
                Collections.min(shares),
                Collections.max(shares),
                compilationMillis);
    }

    private static long cpuNanos() {
        return ProcessHandle.current().info().totalCpuDuration().orElseThrow().toNanos();
    }

    private static long compilationMillis() {
        return ManagementFactory.getCompilationMXBean().getTotalCompilationTime();
    }
}
