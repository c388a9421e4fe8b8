package holdfast.client;

/** The hold of one shard. Its work is also stopped when the shard moves to another member. */
public final class Shard extends Held {
  private final int number;

  Shard(Hold hold, int number) {
    super(hold);
    this.number = number;
  }

  /** It is at least 0, and below the count of the shards. */
  public int number() {
    return number;
  }
}
