import java.util.Map;
import org.apache.kafka.common.errors.PolicyViolationException;
import org.apache.kafka.server.policy.CreateTopicPolicy;

/** Caps the settings of new topics, as hosted clusters do. The words in the name of a topic choose its caps. */
public class TopicPolicy implements CreateTopicPolicy {
    @Override
    public void validate(RequestMetadata topic) {
        cap(topic, "8mib", "max.message.bytes", 8 << 20);
        cap(topic, "2mib", "max.message.bytes", 2 << 20);
        cap(topic, "week", "retention.ms", 7 * 86_400_000);
        cap(topic, "day", "retention.ms", 86_400_000);
        cap(topic, "1gib", "retention.bytes", 1 << 30);
        if (topic.topic().contains("uncompacted") && "compact".equals(topic.configs().get("cleanup.policy"))) {
            throw new PolicyViolationException("compaction is not allowed");
        }
    }

    private static void cap(RequestMetadata topic, String word, String setting, long highest) {
        long value = Long.parseLong(topic.configs().getOrDefault(setting, "0"));
        if (topic.topic().contains(word) && (value < 0 || value > highest)) {
            throw new PolicyViolationException(setting + " must not exceed " + highest);
        }
    }

    @Override
    public void configure(Map<String, ?> settings) {}

    @Override
    public void close() {}
}
