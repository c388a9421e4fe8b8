package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import holdfast.client.Connection.Listener;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.net.http.HttpResponse;
import java.net.http.HttpTimeoutException;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Flow;
import java.util.concurrent.LinkedBlockingQueue;

/**
 * The body of one response, which its reader pulls. The InputStream of Java 17's HttpClient has no
 * timeout, and ignores interrupts.
 */
final class Body implements HttpResponse.BodySubscriber<Body>, AutoCloseable {
  /** It admits 72 MiB in base64. A listing repeats a larger page with fewer keys. */
  private static final int MAX_BYTES = 96 << 20;

  /** Some bytes, or else the end, with its failure if there is one. */
  private record Part(List<ByteBuffer> buffers, Throwable failure) {}

  private final Listener listener;

  /** It has at most the one part that was requested, and the end. */
  private final BlockingQueue<Part> parts = new LinkedBlockingQueue<>();

  private final CompletableFuture<Flow.Subscription> subscription = new CompletableFuture<>();
  private byte[] unread = new byte[0];
  private int readUntil;
  private boolean hasEnded;
  private volatile boolean isSuccess;

  Body(Listener listener) {
    this.listener = listener;
  }

  /** A refusal is no progress, because a member without a quorum can send one too. */
  Body after(HttpResponse.ResponseInfo head) {
    isSuccess = head.statusCode() == 200;
    return this;
  }

  /** Returns all that remains. */
  String rest() throws IOException, InterruptedException {
    var text = new ByteArrayOutputStream();
    do {
      take(text, unread.length);
    } while (fill());
    return text.toString(UTF_8);
  }

  /** Returns the next whole line, or null at the end. */
  String line() throws IOException, InterruptedException {
    var line = new ByteArrayOutputStream();
    do {
      for (int at = readUntil; at < unread.length; at++) {
        if (unread[at] == '\n') {
          take(line, at + 1);
          return line.toString(UTF_8);
        }
      }
      take(line, unread.length);
    } while (fill());
    return null;
  }

  /** Hangs up, unless all was read. */
  @Override
  public void close() {
    if (!hasEnded) {
      subscription.thenAccept(Flow.Subscription::cancel);
    }
  }

  @Override
  public CompletionStage<Body> getBody() {
    return CompletableFuture.completedFuture(this);
  }

  @Override
  public void onSubscribe(Flow.Subscription given) {
    subscription.complete(given);
    given.request(1);
  }

  @Override
  public void onNext(List<ByteBuffer> buffers) {
    parts.add(new Part(buffers, null));
  }

  @Override
  public void onError(Throwable failure) {
    parts.add(new Part(null, failure));
  }

  @Override
  public void onComplete() {
    parts.add(new Part(null, null));
  }

  private void take(ByteArrayOutputStream into, int end) throws IOException {
    if (into.size() + end - readUntil > MAX_BYTES) {
      throw new IOException("the response has more than " + MAX_BYTES + " bytes");
    }
    into.write(unread, readUntil, end - readUntil);
    readUntil = end;
  }

  /** Returns false at the end. */
  private boolean fill() throws IOException, InterruptedException {
    if (hasEnded) {
      return false;
    }
    Part part = parts.poll(Clock.nanos(listener.maxSilence()), NANOSECONDS);
    if (part == null) {
      throw new HttpTimeoutException("no response in time");
    } else if (part.failure != null) {
      throw new IOException(part.failure.toString(), part.failure);
    } else if (part.buffers == null) {
      hasEnded = true;
      return false;
    }
    var joined = ByteBuffer.allocate(part.buffers.stream().mapToInt(ByteBuffer::remaining).sum());
    part.buffers.forEach(joined::put);
    unread = joined.array();
    readUntil = 0;
    if (isSuccess) {
      listener.progress();
    }
    subscription.thenAccept(it -> it.request(1));
    return true;
  }
}
