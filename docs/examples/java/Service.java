// Lets a running job finish after SIGTERM: see docs/guide/java.md.
// Jobs is your own class: nextJob returns the id of the next job, and work runs it.
import holdfast.client.Holdfast;
import holdfast.client.HoldfastException;

public class Service {
  public static void main(String[] arguments) throws Exception {
    var hf = Holdfast.connect();
    Runtime.getRuntime().addShutdownHook(new Thread(hf::close));
    try {
      while (true) {
        String id = Jobs.nextJob();
        hf.once("billing/invoices", id).run(attempt -> Jobs.work(id));
      }
    } catch (HoldfastException.Closed shutdown) {
      // Another instance takes over.
    }
  }
}
