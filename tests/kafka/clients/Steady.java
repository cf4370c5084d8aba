import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.LongDeserializer;
import org.apache.kafka.common.serialization.LongSerializer;

/** Does with Apache Kafka's clients what steady.py does with librdkafka. That file describes both. */
public class Steady {
    static final AtomicLong delivered = new AtomicLong();
    static KafkaConsumer<Long, Long> consumer;
    static long[] nextOffsets;

    static void check(boolean holds, Object what) {
        if (!holds) {
            System.err.println("Steady.java fails at " + what);
            Runtime.getRuntime().halt(1);
        }
    }

    /** Returns the lowest number that is not consumed yet. */
    static long consume() {
        for (var record : consumer.poll(Duration.ZERO)) {
            int partition = record.partition();
            check(record.value() == record.offset() * nextOffsets.length + partition, record);
            check(record.offset() <= nextOffsets[partition], record);
            nextOffsets[partition] = Math.max(nextOffsets[partition], record.offset() + 1);
        }
        long lowest = Long.MAX_VALUE;
        for (int partition = 0; partition < nextOffsets.length; partition++) {
            lowest = Math.min(lowest, nextOffsets[partition] * nextOffsets.length + partition);
        }
        return lowest;
    }

    public static void main(String[] arguments) throws Exception {
        String topic = arguments[1];
        int partitions = Integer.parseInt(arguments[2]);
        Map<String, Object> settings = new HashMap<>(Map.of("bootstrap.servers", arguments[0], "group.id", topic));
        settings.putAll(Map.of("compression.type", "snappy", "linger.ms", 1, "delivery.timeout.ms", 300_000));
        settings.putAll(Map.of("auto.offset.reset", "earliest", "auto.commit.interval.ms", 500));
        var producer = new KafkaProducer<>(settings, new LongSerializer(), new LongSerializer());
        consumer = new KafkaConsumer<>(settings, new LongDeserializer(), new LongDeserializer());
        consumer.subscribe(List.of(topic));
        nextOffsets = new long[partitions];

        var goesOn = new ConcurrentLinkedQueue<Boolean>();
        new Thread(() -> {
            new BufferedReader(new InputStreamReader(System.in)).lines().forEach(line -> goesOn.add(true));
            goesOn.add(false);
        }).start();
        long produced = 0;
        long goal = -1;
        while (true) {
            if (goal < 0 && !goesOn.isEmpty()) {
                if (!goesOn.remove()) {
                    break;
                }
                goal = produced + 20 * partitions;
            }
            if (produced - delivered.get() < 5000) {
                for (int partition = 0; partition < partitions; partition++) {
                    producer.send(new ProducerRecord<>(topic, partition, null, produced++), (sent, error) -> {
                        check(error == null, error);
                        delivered.incrementAndGet();
                    });
                }
            }
            if (consume() >= goal && goal >= 0) {
                System.out.println("ok");
                goal = -1;
            }
            Thread.sleep(3);
        }

        producer.close();
        while (consume() < produced) {
            Thread.sleep(10);
        }
        for (long end : consumer.endOffsets(consumer.assignment()).values()) {
            check(end == produced / partitions, "the end offset " + end);
        }
        consumer.close();
        System.out.println("done " + produced);
    }
}
