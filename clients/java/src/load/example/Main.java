package example;

import holdfast.client.Holdfast;
import holdfast.client.Options;
import java.io.IOException;

/** Takes a lock at a member of its own. Its argument is the path of the holdfast binary. */
public final class Main {
  private Main() {}

  /** Fails unless a fenced write can be read again. */
  public static void main(String[] arguments) throws IOException, InterruptedException {
    Process member = new ProcessBuilder(arguments[0], "test-member").start();
    try (var hf = Holdfast.connect(new Options().endpoints(member.inputReader().readLine()))) {
      hf.lock("a").run(held -> held.put("k", "locked"));
      System.out.println(hf.get("k").orElseThrow() + " from " + Holdfast.class.getModule());
    } finally {
      member.getOutputStream().close();
    }
  }
}
