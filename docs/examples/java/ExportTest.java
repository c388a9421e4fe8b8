// A JUnit 5 test that starts a real member, and takes the lock away from the work.
import static org.junit.jupiter.api.Assertions.assertThrows;

import holdfast.client.Holdfast;
import holdfast.client.HoldfastException.LockLost;
import holdfast.client.Options;
import java.util.HexFormat;
import org.junit.jupiter.api.Test;

class ExportTest {
  @Test
  void theExportStopsAfterALoss() throws Exception {
    var member = new ProcessBuilder("holdfast", "test-member").start();
    try (var commands = member.outputWriter(); // Closing this ends the member.
         var hf = Holdfast.connect(new Options().endpoints(member.inputReader().readLine()))) {
      assertThrows(LockLost.class, () -> hf.lock("export").run(held -> {
        commands.write("take " + HexFormat.of().formatHex("export".getBytes()) + "\n");
        commands.flush();
        Thread.sleep(60_000); // The next renewal finds the loss, within a quarter of the TTL.
      }));
    }
  }
}
