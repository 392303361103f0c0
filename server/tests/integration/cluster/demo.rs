//! Runs the real `kvd --demo` on free ports, with a temporary directory of the test's own.

use super::{kvd, wait_until};
use std::{
    fs::{self, File},
    io::Write as _,
    net::TcpListener,
    path::PathBuf,
    process::{Child, ExitStatus, Stdio},
};
use tempfile::TempDir;

/// Returns a base port below those of other test clusters. No node uses that port itself, so its listener reserves
/// the demo's ports against other tests.
pub fn reserve_ports() -> (u16, TcpListener) {
    for base in (8_000..10_000_u16).step_by(5).filter(|base| base % 500 < 100) {
        let Ok(reservation) = TcpListener::bind(("127.0.0.1", base)) else { continue };
        let mut offsets = (0..500_u16).filter(|offset| (1..=4).contains(&(offset % 100)));
        if offsets.all(|offset| TcpListener::bind(("127.0.0.1", base + offset)).is_ok()) {
            return (base, reservation);
        }
    }
    panic!("no free ports for a demo");
}

pub struct Demo {
    pub child: Child,
    pub base_port: u16,
    pub root: TempDir,
    _reservation: TcpListener,
}

impl Demo {
    /// Starts a demo and waits for its ten lines.
    pub async fn start(stdin: Stdio) -> Demo {
        let demo = Demo::spawn(stdin);
        demo.line(9).await;
        demo
    }

    pub fn spawn(stdin: Stdio) -> Demo {
        let (base_port, reservation) = reserve_ports();
        let root = tempfile::tempdir().unwrap();
        let temporary = root.path().join("tmp dir");
        fs::create_dir(&temporary).unwrap();
        fs::write(temporary.join("mine"), "").unwrap();
        let output = File::create(root.path().join("output")).unwrap();
        let mut command = kvd();
        command.args(["--demo", "--base-port", &base_port.to_string()]).current_dir(root.path());
        // The nodes must ignore the second variable.
        command.env("TMPDIR", &temporary).env("KV__NODE__DATA", &temporary);
        command.stdin(stdin).stdout(output.try_clone().unwrap()).stderr(output);
        Demo { child: command.spawn().unwrap(), base_port, root, _reservation: reservation }
    }

    pub fn output(&self) -> String {
        fs::read_to_string(self.root.path().join("output")).unwrap()
    }

    async fn line(&self, index: usize) -> String {
        wait_until("a line from the demo", || async {
            let output = self.output();
            assert!(!(output.starts_with("kvd: ") && output.ends_with('\n')), "{output}");
            Some(output.split_inclusive('\n').nth(index)?.strip_suffix('\n')?.to_owned())
        })
        .await
    }

    /// Types a command, and returns the reply.
    pub async fn command(&mut self, command: &str) -> String {
        let next = self.output().lines().count();
        writeln!(self.child.stdin.as_mut().unwrap(), "{command}").unwrap();
        self.line(next).await
    }

    pub fn endpoints(&self) -> Vec<String> {
        (1..=3).map(|node| format!("127.0.0.1:{}", self.base_port + node)).collect()
    }

    pub fn http_port(&self, node: u16) -> u16 {
        self.base_port + 300 + node
    }

    pub fn temporary(&self) -> PathBuf {
        self.root.path().join("tmp dir")
    }

    /// Counts the processes whose command lines name the demo's directory.
    pub fn process_count(&self) -> usize {
        let directory = self.temporary().display().to_string();
        let processes = fs::read_dir("/proc").unwrap().flatten();
        let lines = processes.filter_map(|process| fs::read_to_string(process.path().join("cmdline")).ok());
        lines.filter(|line| line.contains(&directory)).count()
    }

    /// Waits until the demo has ended, and has left nothing but the user's file.
    pub async fn ended(&mut self) -> ExitStatus {
        let status = wait_until("the demo to end", || std::future::ready(self.child.try_wait().unwrap())).await;
        wait_until("its processes to end", || std::future::ready((self.process_count() == 0).then_some(()))).await;
        let is_removed = || fs::read_dir(self.temporary()).unwrap().count() == 1;
        wait_until("its directory to go", || std::future::ready(is_removed().then_some(()))).await;
        assert!(self.temporary().join("mine").exists());
        status
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            let pid = rustix::process::Pid::from_child(&self.child);
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
            let _ = self.child.wait();
        }
        if std::thread::panicking() {
            println!("--- the demo's output:\n{}", self.output());
        }
    }
}
