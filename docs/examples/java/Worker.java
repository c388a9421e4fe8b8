// One instance of a service with a leader, live settings and sharded consumers. Its argument is its address.
import holdfast.client.Holdfast;
import holdfast.client.HoldfastException;
import java.util.concurrent.Executors;

public class Worker {
  public static void main(String[] arguments) throws Exception {
    String address = arguments[0];
    var hf = Holdfast.connect();
    Runtime.getRuntime().addShutdownHook(new Thread(hf::close));
    hf.publish("workers/" + address, address); // It disappears with this process.
    var config = hf.view("config/");

    var background = Executors.newSingleThreadExecutor();
    var leading = background.submit(() -> {
      hf.lead("scheduler", address, term -> {
        while (true) { // The end of the term interrupts this thread.
          term.put("schedule/author", address);
          Thread.sleep(1000);
        }
      });
      return null;
    });
    try {
      // Each of this instance's shards has a thread, which is interrupted when the shard moves.
      hf.shards("consumers", 12).member(address).run(shard -> {
        while (true) {
          String color = config.snapshot().get("config/color").orElse("grey");
          shard.put("painted/" + shard.number(), address + " " + color);
          Thread.sleep(1000);
        }
      });
    } catch (HoldfastException.Closed shutdown) {
      // The other instances take over.
    } finally {
      leading.cancel(true);
      background.shutdown();
    }
  }
}
