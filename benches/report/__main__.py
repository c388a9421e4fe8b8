"""usage: benches/report COMMAND [--help]

  table     times every feature through every interface, beside etcd
  rivals    measures locks beside ZooKeeper, NATS, PostgreSQL, Consul and etcd
  sizing    derives the rule for sizing from the costs of a fleet, and checks it
  fleet     puts thousands of clients under faults
  prepare   installs the peers and builds the clients, which each command otherwise does itself

These variables are optional:

  HOLDFAST_BIN      the binary to measure
  BENCH_TOOLS       the folder for the peers and clients (benches in cargo's target folder)
  CLIENTS_FOLDER    the clients/ of another checkout, for all languages but Rust
  HARNESS_BIN, RUST_TIMED_BIN, RUST_FLEET_BIN
                    builds of tests/support/harness and of those examples, instead of running cargo
"""

import signal
import sys

import fleet
import rivals
import sizing
import table
import tools

COMMANDS = {"table": table.main, "rivals": rivals.main, "sizing": sizing.main, "fleet": fleet.main}

# Ends the members too.
signal.signal(signal.SIGTERM, signal.default_int_handler)
match sys.argv[1:]:
    case ["prepare"]:
        for program in tools.BUILT:
            tools.command(program)
    case [command, *arguments] if command in COMMANDS:
        sys.exit(COMMANDS[command](arguments))
    case ["--help" | "-h"]:
        print(__doc__)
    case _:
        sys.exit(__doc__)
