//! The metrics of this process, under the names that Prometheus' clients and etcd use.

use rustix::time::{ClockId, clock_gettime};

use super::Page;

const CPU_SECONDS: &str = "process_cpu_seconds_total";

impl Page {
    /// Adds CPU time, and on Linux also memory, threads, file descriptors and the time of the start.
    pub fn process(&mut self) {
        let used = clock_gettime(ClockId::ProcessCPUTime);
        let seconds = used.tv_sec as f64 + used.tv_nsec as f64 / 1e9;
        self.counter(CPU_SECONDS, "Processor time used.", seconds);
        #[cfg(target_os = "linux")]
        self.process_gauges();
    }

    #[cfg(target_os = "linux")]
    fn process_gauges(&mut self) {
        use prometheus::core::Collector;

        for family in prometheus::process_collector::ProcessCollector::for_self().collect() {
            let names = match family.name() {
                // The library rounds it to whole seconds, which a quiet member takes minutes to use.
                CPU_SECONDS => continue,
                name @ "process_open_fds" => &[name, "os_fd_used"][..],
                name @ "process_max_fds" => &[name, "os_fd_limit"],
                name => &[name],
            };
            for name in names {
                self.gauge(name, family.help(), family.get_metric()[0].get_gauge().get_value());
            }
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn this_process_is_found_and_its_cpu_time_has_fractions() {
        let mut page = Page::default();
        page.process();
        let text = page.into_text();
        let value = |name: &str| -> f64 {
            let sample = text.lines().find_map(|it| it.strip_prefix(name)?.strip_prefix(' '));
            sample.expect(name).parse().unwrap()
        };
        assert!(value("process_resident_memory_bytes") > 1e6, "{text}");
        assert!(value("process_start_time_seconds") > 1.6e9, "{text}");
        assert!(value("process_open_fds") > 2.0 && value("os_fd_used") > 2.0, "{text}");
        assert_eq!(value("os_fd_limit"), value("process_max_fds"));
        assert_ne!(value(CPU_SECONDS).fract(), 0.0);
    }
}
