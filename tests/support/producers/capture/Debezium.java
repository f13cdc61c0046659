import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import io.debezium.connector.postgresql.Module;
import io.debezium.engine.ChangeEvent;
import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.sql.DriverManager;
import java.sql.Statement;
import java.util.List;
import java.util.Objects;
import java.util.Properties;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/** Prints a fixture with the change events of a PostgreSQL table, from Debezium's embedded engine. */
public class Debezium {
    static final String PORT = System.getenv("POSTGRES_PORT");

    public static void main(String[] arguments) throws Exception {
        var fixture = new ObjectMapper().createObjectNode();
        fixture.put("library", "Debezium " + Module.version()).put("origin", "captured");
        var messages = fixture.putObject("messages");
        try (var connection = DriverManager.getConnection("jdbc:postgresql://127.0.0.1:" + PORT + "/postgres?user=postgres")) {
            var sql = connection.createStatement();
            sql.execute("CREATE TABLE orders (id integer PRIMARY KEY, status text NOT NULL)");
            sql.execute("INSERT INTO orders VALUES (8, 'created')");
            capture(sql, false, messages);
            sql.execute("TRUNCATE orders; INSERT INTO orders VALUES (8, 'created')");
            capture(sql, true, messages);
        }
        System.out.println(fixture);
    }

    static void capture(Statement sql, boolean schemas, ObjectNode messages) throws Exception {
        var suffix = schemas ? "_with_schema" : "";
        var events = new LinkedBlockingQueue<ChangeEvent<String, String>>();
        var builder = DebeziumEngine.create(Json.class, Json.class, Json.class).using(settings(schemas));
        try (var engine = builder.notifying(event -> events.add(event)).build()) {
            new Thread(engine).start();
            // Once the snapshot has arrived, the replication slot exists, so no change can be missed.
            describe(events.poll(60, TimeUnit.SECONDS), messages.putObject("snapshot" + suffix));
            sql.execute("INSERT INTO orders VALUES (7, 'created')");
            sql.execute("UPDATE orders SET status = 'cancelled' WHERE id = 8");
            sql.execute("DELETE FROM orders WHERE id = 8");
            for (var name : List.of("insert", "update", "delete", "tombstone")) {
                describe(events.poll(60, TimeUnit.SECONDS), messages.putObject(name + suffix));
            }
        }
    }

    static void describe(ChangeEvent<String, String> event, ObjectNode message) {
        Objects.requireNonNull(event, "a change event did not arrive");
        message.put("topic", event.destination()).put("key", event.key());
        var headers = message.putObject("headers");
        event.<String>headers().forEach(header -> headers.put(header.getKey(), header.getValue()));
        message.put("body", event.value());
    }

    static Properties settings(boolean schemas) {
        var settings = new Properties();
        settings.put("name", "shop");
        settings.put("topic.prefix", "shop");
        settings.put("connector.class", "io.debezium.connector.postgresql.PostgresConnector");
        settings.put("plugin.name", "pgoutput");
        settings.put("slot.name", "schemas_" + schemas);
        settings.put("database.hostname", "127.0.0.1");
        settings.put("database.port", PORT);
        settings.put("database.user", "postgres");
        settings.put("database.dbname", "postgres");
        settings.put("offset.storage", "org.apache.kafka.connect.storage.MemoryOffsetBackingStore");
        settings.put("converter.schemas.enable", String.valueOf(schemas));
        return settings;
    }
}
