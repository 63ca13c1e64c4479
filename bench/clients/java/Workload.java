import java.util.Arrays;

/** What the tasks of a round lock, and what they do while they hold it. */
enum Workload {
    FREE("free", Mode.MUTEX, Work.NONE),
    CONTENDED("contended", Mode.MUTEX, Work.SPIN),
    HOT_MUTEX("hot-mutex", Mode.MUTEX, Work.NONE),
    HOT_MUTEX_WORK("hot-mutex-work", Mode.MUTEX, Work.SPIN),
    HOT_PERMITS("hot-permits", Mode.PERMIT, Work.NONE),
    HOT_PERMITS_WORK("hot-permits-work", Mode.PERMIT, Work.SLEEP),
    HOT_READ("hot-read", Mode.READ, Work.NONE),
    HOT_READ_WORK("hot-read-work", Mode.READ, Work.SLEEP);

    /** The total of a semaphore. The Rust program has the same value. */
    static final int PERMITS = 16;

    private static final int HOT_KEY_CLIENTS = 4;

    /** How a key is held. */
    enum Mode {
        MUTEX,
        PERMIT,
        READ
    }

    private enum Work {
        NONE,
        SPIN,
        SLEEP
    }

    final Mode mode;
    private final String word;
    private final Work work;

    Workload(String word, Mode mode, Work work) {
        this.word = word;
        this.mode = mode;
        this.work = work;
    }

    static Workload named(String word) {
        return Arrays.stream(values())
                .filter(workload -> workload.word.equals(word))
                .findAny()
                .orElseThrow(() -> new IllegalArgumentException("there is no workload " + word));
    }

    boolean hasHotKey() {
        return this != FREE && this != CONTENDED;
    }

    int clients(int tasks) {
        return switch (this) {
            case FREE -> 1;
            case CONTENDED -> tasks;
            default -> HOT_KEY_CLIENTS;
        };
    }

    /** Spins for 1 ms, sleeps for 10 ms, or returns immediately. */
    void work(long granted) throws InterruptedException {
        if (work == Work.SLEEP) {
            Thread.sleep(10);
        }
        while (work == Work.SPIN && System.nanoTime() - granted < 1_000_000) {
            Thread.onSpinWait();
        }
    }
}
