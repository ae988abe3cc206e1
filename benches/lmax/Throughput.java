import com.lmax.disruptor.RingBuffer;
import com.lmax.disruptor.Sequence;
import com.lmax.disruptor.SequenceBarrier;
import com.lmax.disruptor.Sequencer;
import com.lmax.disruptor.SingleProducerSequencer;
import com.lmax.disruptor.YieldingWaitStrategy;
import com.lmax.disruptor.dsl.Disruptor;
import com.lmax.disruptor.dsl.ProducerType;
import com.lmax.disruptor.util.DaemonThreadFactory;

/**
 * Runs LMAX's Disruptor in the shapes of the comparison: Throughput SHAPE EVENTS. The rings, events, work,
 * checks and the last line of the output are as in benches/compare. All threads wait with
 * YieldingWaitStrategy.
 */
public final class Throughput {
    private static final String USAGE = "usage: Throughput SHAPE EVENTS";
    private static final int BATCH = 10;
    private static final int PRODUCERS = 3;
    private static final long START = 777;

    private static final class Function {
        long one;
        long two;
        long sum;
        long more;
    }

    private static final class FizzBuzz {
        long value;
        boolean fizz;
        boolean buzz;
    }

    private Throughput() {
    }

    /** Measures one shape. */
    public static void main(final String[] arguments) throws Exception {
        if (arguments.length != 2) {
            Rounds.usage(USAGE);
        }
        final long events = Long.parseLong(arguments[1]);
        Rounds.measure(arguments[0], events, round(arguments[0], events));
    }

    private static Rounds.Round round(final String shape, final long events) {
        switch (shape) {
            case "unicast":
                return () -> unicast(events, ring -> Stages.publish(ring, 0, events));
            case "unicast-batch":
                return () -> unicast(events, ring -> Stages.publishBatches(ring, 0, events, BATCH));
            case "raw":
                return () -> raw(events, 1);
            case "raw-batch":
                return () -> raw(events, BATCH);
            case "pipeline":
                return () -> pipeline(events);
            case "diamond":
                return () -> diamond(events);
            case "multicast":
                return () -> multicast(events);
            case "sequencer":
                return () -> sequencer(events, 1);
            case "sequencer-batch":
                return () -> sequencer(events, BATCH);
            default:
                Rounds.usage("there is no shape `" + shape + "`\n" + USAGE);
                return null;
        }
    }

    private interface Publish {
        void to(RingBuffer<Stages.Value> ring);
    }

    private static long unicast(final long events, final Publish publish) throws Exception {
        final Disruptor<Stages.Value> disruptor = Stages.values(Stages.LARGE, ProducerType.SINGLE);
        final Stages.Adder add = new Stages.Adder(events);
        disruptor.handleEventsWith(add);
        final RingBuffer<Stages.Value> ring = disruptor.start();
        final long begun = System.nanoTime();
        publish.to(ring);
        final long took = add.ended() - begun;
        disruptor.shutdown();
        Rounds.check("sum", add.sum, Rounds.sumBelow(events));
        return took;
    }

    /** A sequencer without a ring: one thread claims and publishes, another waits and releases. */
    private static long raw(final long events, final int batch) throws Exception {
        final Sequencer sequencer = new SingleProducerSequencer(Stages.LARGE, new YieldingWaitStrategy());
        final Sequence released = new Sequence(-1);
        sequencer.addGatingSequences(released);
        final SequenceBarrier barrier = sequencer.newBarrier();
        final long[] ended = new long[1];
        final Thread thread = new Thread(() -> {
            try {
                long next = 0;
                while (next < events) {
                    final long available = barrier.waitFor(next);
                    released.set(available);
                    next = available + 1;
                }
            } catch (final Exception exception) {
                throw new IllegalStateException(exception);
            }
            ended[0] = System.nanoTime();
        });
        thread.start();
        final long begun = System.nanoTime();
        for (long value = 0; value < events; value += batch) {
            final int count = (int) Math.min(batch, events - value);
            final long high = sequencer.next(count);
            sequencer.publish(high - count + 1, high);
        }
        thread.join();
        Rounds.check("released", released.get(), events - 1);
        return ended[0] - begun;
    }

    private static final class Keeper extends Stages.Stage<Function> {
        long sum;

        Keeper(final long events) {
            super(events);
        }

        @Override
        void handle(final Function event) {
            if ((event.more & 4) == 4) {
                sum += event.more;
            }
        }
    }

    private static long pipeline(final long events) throws Exception {
        final Disruptor<Function> disruptor = new Disruptor<>(
            Function::new, Stages.SMALL, DaemonThreadFactory.INSTANCE,
            ProducerType.SINGLE, new YieldingWaitStrategy());
        final Keeper third = new Keeper(events);
        disruptor.handleEventsWith((event, sequence, end) -> event.sum = event.one + event.two)
            .then((event, sequence, end) -> event.more = event.sum + 3)
            .then(third);
        final RingBuffer<Function> ring = disruptor.start();
        final long begun = System.nanoTime();
        for (long value = 0; value < events; value++) {
            final long sequence = ring.next();
            final Function event = ring.get(sequence);
            event.one = value;
            event.two = START - 2 * value;
            ring.publish(sequence);
        }
        final long took = third.ended() - begun;
        disruptor.shutdown();
        long expected = 0;
        for (long value = 0; value < events; value++) {
            final long more = value + START - 2 * value + 3;
            expected += (more & 4) == 4 ? more : 0;
        }
        Rounds.check("sum", third.sum, expected);
        return took;
    }

    private static final class FizzBuzzCounter extends Stages.Stage<FizzBuzz> {
        long count;

        FizzBuzzCounter(final long events) {
            super(events);
        }

        @Override
        void handle(final FizzBuzz event) {
            if (event.fizz && event.buzz) {
                count++;
            }
        }
    }

    private static long diamond(final long events) throws Exception {
        final Disruptor<FizzBuzz> disruptor = new Disruptor<>(
            FizzBuzz::new, Stages.SMALL, DaemonThreadFactory.INSTANCE,
            ProducerType.SINGLE, new YieldingWaitStrategy());
        final FizzBuzzCounter both = new FizzBuzzCounter(events);
        disruptor.handleEventsWith(
            (event, sequence, end) -> event.fizz = event.value % 3 == 0,
            (event, sequence, end) -> event.buzz = event.value % 5 == 0).then(both);
        final RingBuffer<FizzBuzz> ring = disruptor.start();
        final long begun = System.nanoTime();
        for (long value = 0; value < events; value++) {
            final long sequence = ring.next();
            ring.get(sequence).value = value;
            ring.publish(sequence);
        }
        final long took = both.ended() - begun;
        disruptor.shutdown();
        Rounds.check("count", both.count, (events + 14) / 15);
        return took;
    }

    private static long multicast(final long events) throws Exception {
        final Disruptor<Stages.Value> disruptor = Stages.values(Stages.SMALL, ProducerType.SINGLE);
        final Stages.Adder add = new Stages.Adder(events);
        final Stages.Subtracter subtract = new Stages.Subtracter(events);
        final Stages.Ander and = new Stages.Ander(events);
        disruptor.handleEventsWith(add, subtract, and);
        final RingBuffer<Stages.Value> ring = disruptor.start();
        final long begun = System.nanoTime();
        Stages.publish(ring, 0, events);
        final long took = Math.max(add.ended(), Math.max(subtract.ended(), and.ended())) - begun;
        disruptor.shutdown();
        Rounds.check("sum", add.sum, Rounds.sumBelow(events));
        Rounds.check("difference", subtract.difference, -Rounds.sumBelow(events));
        Rounds.check("conjunction", and.all, 0);
        return took;
    }

    private static long sequencer(final long events, final int batch) throws Exception {
        final Disruptor<Stages.Value> disruptor = Stages.values(Stages.LARGE, ProducerType.MULTI);
        final Stages.Adder add = new Stages.Adder(events);
        disruptor.handleEventsWith(add);
        final RingBuffer<Stages.Value> ring = disruptor.start();
        final long begun = System.nanoTime();
        if (batch == 1) {
            Stages.sharedOut(events, PRODUCERS, (from, to) -> Stages.publish(ring, from, to));
        } else {
            Stages.sharedOut(events, PRODUCERS, (from, to) -> Stages.publishBatches(ring, from, to, batch));
        }
        final long took = add.ended() - begun;
        disruptor.shutdown();
        Rounds.check("sum", add.sum, Rounds.sumBelow(events));
        return took;
    }
}
