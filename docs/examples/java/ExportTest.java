// A JUnit 5 test that starts a real member, and takes the lock away from the work.
import static org.junit.jupiter.api.Assertions.assertThrows;

import holdfast.client.Holdfast;
import holdfast.client.HoldfastException.LockLost;
import holdfast.client.TestMember;
import org.junit.jupiter.api.Test;

class ExportTest {
  @Test
  void theExportStopsAfterALoss() throws Exception {
    // The client reaches this member, whatever the environment says.
    try (var member = TestMember.startIsolated(); var hf = Holdfast.connect()) {
      assertThrows(LockLost.class, () -> hf.lock("export").run(held -> {
        member.takeAway("export");
        Thread.sleep(60_000); // The loss interrupts it.
      }));
    }
  }
}
