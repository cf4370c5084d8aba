import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.LongStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Sends records of 1 KiB from one idempotent producer to one partition, and prints the results as JSON.
 * Arguments: the brokers, the seconds of the warm-up and of each measurement, the steady rate per second, and the
 * retention of the topic.
 */
public class Load {
    static final byte[] VALUE = new byte[1024];

    public static void main(String[] arguments) throws Exception {
        long warmUp = Long.parseLong(arguments[1]), seconds = Long.parseLong(arguments[2]);
        new Random(1).nextBytes(VALUE);
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", arguments[0]))) {
            while (admin.describeCluster().nodes().get().size() < 3) {
                Thread.sleep(100);
            }
            NewTopic topic = new NewTopic("load", 1, (short) 3).configs(Map.of("retention.ms", arguments[4]));
            admin.createTopics(List.of(topic)).all().get();
        }
        Map<String, Object> settings =
                Map.of("bootstrap.servers", arguments[0], "acks", "all", "linger.ms", 0, "buffer.memory", 2 << 20);
        try (var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer())) {
            // Single records make the most requests, after which the virtual machines compile their code.
            for (long end = System.nanoTime() + warmUp * 1_000_000_000; System.nanoTime() < end; ) {
                producer.send(new ProducerRecord<>("load", VALUE)).get();
            }
            String full = measure(producer, seconds, 0);
            String steady = measure(producer, seconds, 1_000_000_000 / Long.parseLong(arguments[3]));
            System.out.printf("[%s, %s]%n", steady, full);
        }
    }

    /** Sends a record each interval, or as fast as possible if that is 0. Latency counts from when a record was due. */
    static String measure(KafkaProducer<byte[], byte[]> producer, long seconds, long intervalNs) {
        LongStream.Builder latencies = LongStream.builder();
        long begin = System.nanoTime(), end = begin + seconds * 1_000_000_000;
        for (long next = begin; next < end; next = intervalNs > 0 ? next + intervalNs : System.nanoTime()) {
            long due = next;
            while (System.nanoTime() < due) {
                LockSupport.parkNanos(due - System.nanoTime());
            }
            producer.send(new ProducerRecord<>("load", VALUE), (metadata, error) -> {
                if (error != null) {
                    System.err.println(error);
                    System.exit(1);
                }
                latencies.add(System.nanoTime() - due);
            });
        }
        producer.flush();
        double elapsed = (System.nanoTime() - begin) / 1e9;
        long[] us = latencies.build().map(ns -> ns / 1000).toArray();
        Arrays.sort(us);
        int count = us.length;
        return String.format(Locale.ROOT,
                "{\"ops_per_s\": %f, \"commit_us\": {\"p50\": %d, \"p99\": %d, \"p999\": %d, \"max\": %d}, \"curve_us\": []}",
                count / elapsed, us[count / 2], us[(int) (count * 0.99)], us[(int) (count * 0.999)], us[count - 1]);
    }
}
