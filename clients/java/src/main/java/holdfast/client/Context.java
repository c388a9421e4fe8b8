package holdfast.client;

/** What all parts of one client share. Tests replace the clock and the dialer. */
record Context(
    Settings settings,
    Credentials credentials,
    Clock clock,
    Threads threads,
    Connection.Dialer dialer) {}
