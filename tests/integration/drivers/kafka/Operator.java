// Changes the users, permissions and settings of a broker. Reads commands, and prints a line when each has taken effect.

import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.resource.*;

class Operator {
    public static void main(String[] arguments) throws Exception {
        try (var admin = Admin.create(Map.<String, Object>of("bootstrap.servers", arguments[0]))) {
            for (var input = new Scanner(System.in); input.hasNextLine(); ) {
                run(admin, input.nextLine().split(" "));
                awaitEffect(admin);
                System.out.println("done");
            }
        }
    }

    static void run(Admin admin, String[] words) throws Exception {
        switch (words[0]) {
            case "allow" -> admin.createAcls(List.of(rule(words[1], words[2], words[3], words[4]))).all().get();
            case "withdraw" -> admin.deleteAcls(List.of(rule(words[1], words[2], words[3], words[4]).toFilter())).all().get();
            case "password" -> {
                var hash = new ScramCredentialInfo(ScramMechanism.fromMechanismName(words[2]), 4096);
                admin.alterUserScramCredentials(List.of(new UserScramCredentialUpsertion(words[1], hash, words[3]))).all().get();
            }
            case "set" -> {
                var broker = new ConfigResource(ConfigResource.Type.BROKER, words[1]);
                var change = new AlterConfigOp(new ConfigEntry(words[2], words[3]), AlterConfigOp.OpType.SET);
                admin.incrementalAlterConfigs(Map.of(broker, List.of(change))).all().get();
            }
            default -> throw new IllegalArgumentException(words[0]);
        }
    }

    // A name that ends with a dot is a prefix.
    static AclBinding rule(String user, String operation, String type, String name) {
        var pattern = name.endsWith(".") ? PatternType.PREFIXED : PatternType.LITERAL;
        var entry = new AccessControlEntry("User:" + user, "*", AclOperation.fromString(operation), AclPermissionType.ALLOW);
        return new AclBinding(new ResourcePattern(ResourceType.fromString(type), name, pattern), entry);
    }

    // The broker applies changes in order, so a later one shows that the earlier ones apply.
    static void awaitEffect(Admin admin) throws Exception {
        var marker = rule("marker", "Read", "group", UUID.randomUUID().toString());
        admin.createAcls(List.of(marker)).all().get();
        for (int tries = 0; admin.describeAcls(marker.toFilter()).values().get().isEmpty(); tries++) {
            if (tries == 18_000) throw new IllegalStateException("the change has no effect");
            Thread.sleep(10);
        }
    }
}
