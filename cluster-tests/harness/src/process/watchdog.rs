//! Makes sure that no node outlives the tests, even if they are killed.
//!
//! A process that gets SIGKILL runs no destructors. PR_SET_PDEATHSIG is no help: it needs `unsafe` to be set before
//! exec, and follows the thread that started the child, not its process. So a shell waits at the other end of a pipe.
//! The pipe closes when this process ends, in whatever way; then the shell kills the processes that are still
//! registered.

use std::io::Write;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::{LazyLock, Mutex, PoisonError};

/// `+ PID` registers a process, `- PID` removes it, and the end of input kills those that are left. The shell ignores
/// the signals that a terminal sends to all of its processes.
const SCRIPT: &str = r#"
trap '' INT TERM HUP
live=" "
while read -r verb pid; do
    case $verb in
        +) live="$live$pid " ;;
        -) case $live in *" $pid "*) live="${live%%" $pid "*} ${live#*" $pid "}" ;; esac ;;
    esac
done
for pid in $live; do kill -9 "$pid" 2>/dev/null; done
"#;

static WATCHDOG: LazyLock<Mutex<Option<(Child, ChildStdin)>>> = LazyLock::new(|| {
    let shell = Command::new("/bin/sh")
        .args(["-c", SCRIPT])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    Mutex::new(shell.ok().and_then(|mut shell| shell.stdin.take().map(|stdin| (shell, stdin))))
});

/// Registers `pid`: it is killed if this process ends before [`forget`].
pub fn guard(pid: u32) {
    send_line('+', pid);
}

/// Removes `pid`. To be called once the process was waited for, because its number may soon belong to another one.
pub fn forget(pid: u32) {
    send_line('-', pid);
}

fn send_line(verb: char, pid: u32) {
    if let Some((_, stdin)) = &mut *WATCHDOG.lock().unwrap_or_else(PoisonError::into_inner) {
        // If the shell is gone, destructors still kill the nodes.
        let _ = stdin.write_all(format!("{verb} {pid}\n").as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::wait_until;
    use std::time::Duration;

    #[test]
    fn only_registered_processes_die_with_the_pipe() {
        let sleep = || Command::new("sleep").arg("600").spawn().expect("sleep");
        let (mut guarded, mut forgotten) = (sleep(), sleep());
        let mut shell = Command::new("/bin/sh").args(["-c", SCRIPT]).stdin(Stdio::piped()).spawn().expect("a shell");
        let mut stdin = shell.stdin.take().expect("a pipe");
        let (pid, other) = (guarded.id(), forgotten.id());
        stdin.write_all(format!("+ {pid}\n+ {other}\n- {other}\n").as_bytes()).expect("written");
        drop(stdin);
        wait_until("the guarded process dies", Duration::from_secs(10), || {
            guarded.try_wait().ok().flatten().ok_or("it lives")
        });
        shell.wait().expect("the shell ends");
        assert!(forgotten.try_wait().expect("a child").is_none());
        forgotten.kill().expect("killed");
        forgotten.wait().expect("waited for");
    }
}
