// Kafka's Java client as the other program. `java.rs` sends one command per line, and gets one line back.

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

public class Client {
    static final Duration POLL = Duration.ofMillis(50);
    static final Map<String, Producer<byte[], byte[]>> transactions = new HashMap<>();
    static final Map<String, Member> members = new HashMap<>();
    static String address;

    public static void main(String[] arguments) throws Exception {
        address = arguments[0];
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            var words = List.of(line.split(" "));
            try {
                var answer = run(words.get(0), words.get(1), words.subList(2, words.size()));
                System.out.println("ok " + String.join(" ", answer));
            } catch (Exception error) {
                System.out.println(error.toString().replace('\n', ' '));
            }
        }
        System.exit(0);
    }

    static List<String> run(String command, String topic, List<String> rest) throws Exception {
        switch (command) {
            case "send" -> {
                try (var producer = producer("compression.type", rest.get(0))) {
                    return send(producer, topic, rest.subList(1, rest.size()));
                }
            }
            case "begin" -> {
                var producer = transactions.computeIfAbsent(topic, Client::transactional);
                producer.beginTransaction();
                return send(producer, topic, rest);
            }
            case "commit" -> transactions.get(topic).commitTransaction();
            case "abort" -> transactions.get(topic).abortTransaction();
            case "read" -> { return read(topic); }
            case "join" -> members.put(topic, new Member(topic, rest.get(0)));
            case "report" -> { return members.get(topic).report(); }
            case "leave" -> members.get(topic).leave();
            default -> throw new IllegalArgumentException(command);
        }
        return List.of();
    }

    static Producer<byte[], byte[]> producer(String name, String value) {
        // A new topic may refuse the first request, which a second one would then overtake.
        Map<String, Object> settings = Map.of("bootstrap.servers", address, "max.in.flight.requests.per.connection", 1,
            "max.request.size", 30 << 20, name, value);
        return new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
    }

    static Producer<byte[], byte[]> transactional(String id) {
        var producer = producer("transactional.id", id);
        producer.initTransactions();
        return producer;
    }

    static Consumer<byte[], byte[]> consumer(Map<String, Object> chosen) {
        var settings = new HashMap<>(chosen);
        settings.putAll(Map.of("bootstrap.servers", address, "auto.offset.reset", "earliest"));
        return new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
    }

    /** Returns the partition of each record. */
    static List<String> send(Producer<byte[], byte[]> producer, String topic, List<String> records) throws Exception {
        var partitions = new ArrayList<String>();
        for (var sent : records.stream().map(record -> producer.send(parse(topic, record))).toList()) {
            partitions.add(String.valueOf(sent.get().partition()));
        }
        return partitions;
    }

    static List<String> read(String topic) {
        try (var consumer = consumer(Map.of("fetch.max.wait.ms", 10))) {
            consumer.assign(consumer.partitionsFor(topic).stream().map(each -> new TopicPartition(topic, each.partition())).toList());
            var ends = consumer.endOffsets(consumer.assignment());
            var records = new ArrayList<String>();
            while (ends.keySet().stream().anyMatch(partition -> consumer.position(partition) < ends.get(partition))) {
                consumer.poll(POLL).forEach(record -> records.add(print(record)));
            }
            return records;
        }
    }

    /** Reads `key,value,name,value,...`. Bytes are in Base64, and `-` is null. */
    static ProducerRecord<byte[], byte[]> parse(String topic, String text) {
        var fields = text.split(",", -1);
        var record = new ProducerRecord<>(topic, decode(fields[0]), decode(fields[1]));
        for (int index = 2; index < fields.length; index += 2) {
            record.headers().add(fields[index], decode(fields[index + 1]));
        }
        return record;
    }

    static String print(ConsumerRecord<byte[], byte[]> record) {
        var text = new StringJoiner(",").add(encode(record.key())).add(encode(record.value()));
        record.headers().forEach(header -> text.add(header.key()).add(encode(header.value())));
        return text.toString();
    }

    static byte[] decode(String text) {
        return text.equals("-") ? null : Base64.getDecoder().decode(text);
    }

    static String encode(byte[] bytes) {
        return bytes == null ? "-" : Base64.getEncoder().encodeToString(bytes);
    }

    /** A consumer with the default settings, in the group that has the name of its topic. */
    static final class Member {
        final BlockingQueue<String> values = new LinkedBlockingQueue<>();
        final Future<Void> polling;
        volatile int partitions;
        volatile boolean leaves;

        Member(String topic, String protocol) {
            polling = CompletableFuture.runAsync(() -> poll(topic, protocol), task -> new Thread(task).start());
        }

        void poll(String topic, String protocol) {
            try (var consumer = consumer(Map.of("group.id", topic, "group.protocol", protocol))) {
                consumer.subscribe(List.of(topic));
                while (!leaves) {
                    consumer.poll(POLL).forEach(record -> values.add(new String(record.value())));
                    partitions = consumer.assignment().size();
                }
            }
        }

        /** Returns the number of partitions and the new values, or throws the error of the consumer. */
        List<String> report() throws Exception {
            if (polling.isDone()) {
                polling.get();
            }
            var report = new ArrayList<>(List.of(String.valueOf(partitions)));
            values.drainTo(report);
            return report;
        }

        void leave() throws Exception {
            leaves = true;
            polling.get();
        }
    }
}
