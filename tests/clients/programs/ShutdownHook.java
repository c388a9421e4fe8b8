import holdfast.client.Holdfast;

/** A hook closes the client while the work waits for an answer. */
final class ShutdownHook {
  public static void main(String[] arguments) throws Exception {
    var hf = Holdfast.connect();
    Runtime.getRuntime().addShutdownHook(new Thread(hf::close));
    hf.once(System.getenv("JOB"), "1").run(attempt -> {
      Bank.call("GET", "/approval");
      Bank.call("POST", "/payments");
    });
  }
}
