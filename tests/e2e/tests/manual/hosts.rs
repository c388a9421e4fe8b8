//! Machines for the page on a secure cluster, whose members listen on all addresses and have fixed paths.
//!
//! Each has its own network namespace, `/etc`, `/run`, `/var/lib` and program. A bridge in the namespace of the
//! administrator's machine connects them. Its home directory is `../admin` for the others, which stands in for `scp`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use tempfile::TempDir;

use super::site::Terminal;

const SYSTEMCTL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/manual/systemctl");

/// The address of the machine `name`: 10.0.0.1 for `a`, and so on.
pub fn address(name: char) -> String {
    format!("10.0.0.{}", u32::from(name) - u32::from('a') + 1)
}

pub struct Hosts {
    pub admin: Terminal,
    machines: BTreeMap<char, Terminal>,
    root: TempDir,
}

impl Hosts {
    /// The administrator's machine and one for each of `names`, all with the program under test.
    pub fn new(names: &str) -> Hosts {
        let root = tempfile::tempdir().unwrap();
        let mut admin = boot(&root.path().join("admin"));
        admin.run("ip link add lan up type bridge; ip address add 10.0.0.100/24 dev lan");
        // Otherwise the bridge changes its hardware address with its ports.
        admin.run("ip link set lan address 02:00:00:00:00:01");
        let mut machines = BTreeMap::new();
        for name in names.chars() {
            let mut machine = boot(&root.path().join(name.to_string()));
            admin.run(&format!(
                "ip link add to-{name} type veth peer name eth0 netns {}",
                machine.pid()
            ));
            admin.run(&format!("ip link set to-{name} master lan up"));
            machine
                .run(&format!("ip address add {}/24 dev eth0; ip link set eth0 up", address(name)));
            machines.insert(name, machine);
        }
        Hosts { admin, machines, root }
    }

    pub fn on(&mut self, name: char) -> &mut Terminal {
        self.machines.get_mut(&name).expect("the test has asked for this machine")
    }
}

/// A package is just the program here, so `dpkg --install` links it.
fn boot(home: &Path) -> Terminal {
    fs::create_dir(home).unwrap();
    let mut terminal = Terminal::open(home, &["unshare", "--net", "--mount"]);
    terminal.run(&format!(
        r#"mkdir -p bin etc/holdfast lib run
        touch etc/holdfast/member.env
        echo 'multi on' > etc/host.conf
        echo 'hosts: files' > etc/nsswitch.conf
        mount -n --bind etc /etc; mount -n --bind lib /var/lib; mount -n --bind run /run
        ip link set lo up
        export HOME=$PWD PATH=$PWD/bin:$PATH
        ln -s '{SYSTEMCTL}' bin
        dpkg() {{ ln -sf "${{!#}}" ~/bin/holdfast; }}
        dpkg --install '{}'"#,
        holdfast_e2e::program::program().display()
    ));
    terminal
}

impl Drop for Hosts {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let script = "tail --lines 20 \"$0\"/*/*.log";
            let root = self.root.path().to_string_lossy();
            let (Ok(logs) | Err(logs)) = holdfast_e2e::shell::run("sh", &["-c", script, &root]);
            eprintln!("{logs}");
        }
    }
}
