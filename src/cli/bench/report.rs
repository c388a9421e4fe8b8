//! The printed result of a run.

use std::collections::BTreeMap;
use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

use super::Options;
use super::load::Measurement;

/// The results of one run. The field names are the keys of `--json`.
#[derive(Debug, Serialize)]
pub struct Report {
    case: String,
    clients: u32,
    connections: usize,
    value_bytes: usize,
    seconds: f64,
    pub operations: u64,
    ops_per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    p999_ms: f64,
    max_ms: f64,
    errors: u64,
    error_kinds: BTreeMap<String, u64>,
    /// CPU time of the processes in `--pids`.
    cpu_seconds_per_1000: Option<f64>,
    /// CPU time of the generator.
    client_cpu_seconds_per_1000: Option<f64>,
    #[serde(flatten)]
    extra_metrics: BTreeMap<&'static str, f64>,
}

impl Report {
    pub fn new(options: &Options, connections: usize, measurement: Measurement) -> Report {
        let Measurement { tally, elapsed, cpu, extra_metrics } = measurement;
        let seconds = elapsed.as_secs_f64();
        let operations = tally.operations;
        let per_1000 = |seconds: Option<f64>| {
            seconds.filter(|_| operations > 0).map(|seconds| seconds * 1_000.0 / operations as f64)
        };
        Report {
            case: options
                .case
                .to_possible_value()
                .map_or_else(String::new, |value| value.get_name().to_owned()),
            clients: options.clients,
            connections,
            value_bytes: options.value_size,
            seconds,
            operations,
            ops_per_second: if seconds > 0.0 { operations as f64 / seconds } else { 0.0 },
            p50_ms: tally.latency_ms(0.5),
            p99_ms: tally.latency_ms(0.99),
            p999_ms: tally.latency_ms(0.999),
            max_ms: tally.latency_ms(1.0),
            errors: tally.errors.total(),
            error_kinds: tally.errors.kinds,
            cpu_seconds_per_1000: per_1000(cpu.servers),
            client_cpu_seconds_per_1000: per_1000(cpu.client),
            extra_metrics,
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            out,
            "{}: {} clients, {} connections, {} B values",
            self.case, self.clients, self.connections, self.value_bytes
        )?;
        writeln!(
            out,
            "  operations   {} in {:.2} s = {:.0} op/s",
            self.operations, self.seconds, self.ops_per_second
        )?;
        writeln!(
            out,
            "  latency ms   p50 {:.3}  p99 {:.3}  p99.9 {:.3}  max {:.3}",
            self.p50_ms, self.p99_ms, self.p999_ms, self.max_ms
        )?;
        writeln!(out, "  errors       {}", self.errors)?;
        for (kind, count) in &self.error_kinds {
            writeln!(out, "    {count} x {kind}")?;
        }
        let cpu = [
            ("servers", self.cpu_seconds_per_1000),
            ("generator", self.client_cpu_seconds_per_1000),
        ];
        for (who, seconds) in cpu {
            if let Some(seconds) = seconds {
                writeln!(out, "  CPU          {seconds:.4} s for 1,000 operations, {who}")?;
            }
        }
        for (name, number) in &self.extra_metrics {
            writeln!(out, "  {name} {number:.1}")?;
        }
        Ok(())
    }
}
