package example;

import holdfast.client.Holdfast;
import holdfast.client.TestMember;

/** Takes a lock at a member of its own. */
public final class Main {
  private Main() {}

  /** Fails unless a fenced write can be read again. */
  public static void main(String[] arguments) throws InterruptedException {
    try (var member = TestMember.start()) {
      Holdfast hf = member.connect();
      hf.lock("a").run(held -> held.put("k", "locked"));
      System.out.println(hf.get("k").orElseThrow() + " from " + Holdfast.class.getModule());
    }
  }
}
