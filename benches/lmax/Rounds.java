/**
 * Runs rounds in one JVM, as LMAX's own tests do. The first ones warm up the JVM, and the best of the others
 * counts.
 */
final class Rounds {
    private static final int WARM_UP = 3;
    private static final int COUNTED = 4;
    /** The warm-up and the counted rounds each stop after this many nanoseconds. */
    private static final long LIMIT = 3_000_000_000L;

    /**
     * A round. It returns its time in nanoseconds, from the first publication to the last event of the last
     * stage.
     */
    interface Round {
        long run() throws Exception;
    }

    private Rounds() {
    }

    /** Runs all rounds. The last line of the output is the rate in M events/s. */
    static void measure(final String name, final long events, final Round round) throws Exception {
        long begun = System.nanoTime();
        int warm = 0;
        while (warm < WARM_UP && System.nanoTime() - begun < LIMIT) {
            round.run();
            warm++;
        }
        long best = Long.MAX_VALUE;
        int counted = 0;
        begun = System.nanoTime();
        do {
            best = Math.min(best, round.run());
        } while (++counted < COUNTED && System.nanoTime() - begun < LIMIT);
        System.out.printf(
            "%d events through %s by lmax: best of %d rounds after %d, results checked; M events/s:%n",
            events, name, counted, warm);
        System.out.printf(java.util.Locale.ROOT, "%.6f%n", events * 1e3 / best);
    }

    /** Ends the process with exit code 1 if a result is wrong. */
    static void check(final String what, final long got, final long expected) {
        if (got != expected) {
            System.err.println(what + ": " + got + " where " + expected + " was expected");
            System.exit(1);
        }
    }

    /** Ends the process with exit code 2, because its arguments are wrong. */
    static void usage(final String usage) {
        System.err.println(usage);
        System.exit(2);
    }

    /** Returns the sum of all numbers from 0 to events - 1, modulo 2^64. */
    static long sumBelow(final long events) {
        return events % 2 == 0 ? events / 2 * (events - 1) : (events - 1) / 2 * events;
    }
}
