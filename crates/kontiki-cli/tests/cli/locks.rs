//! Tests `lock` with signals, terminals and process trees. Two holders must never run at once.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::Server;
use crate::coordination::leases;
use crate::shell::Shell;

/// Options with which a lock that is not renewed passes to the next holder within four seconds.
const SHORT: &str = "--ttl 3s --kill-after 100ms";

async fn server() -> Server {
    Server::start(&[], &[], Stdio::null()).await
}

async fn is_free(server: &Server, patience: &[&str]) -> bool {
    let (code, _, said) = server.run(&[&["lock", "job"], patience, &["--", "true"]].concat()).await;
    assert!(matches!(code, Some(0 | 1)), "{code:?}: {said}");
    code == Some(0)
}

/// The process id that a script prints as `pid=$$.`.
async fn printed_pid(shell: &mut Shell) -> Pid {
    shell.until("pid=").await;
    Pid::from_raw(shell.until(".").await.parse().expect("a number"))
}

#[tokio::test]
async fn the_lock_is_held_until_a_process_that_outlives_sigterm_ends() {
    let server = server().await;
    let script = r#"echo 'trap "echo finishing; read go; exit" TERM; echo working; while :; do sleep 0.1; done' >worker
        exec kontiki lock job -- sh -c 'sh worker; echo unreached'"#;
    let mut holder = Shell::start(&server.addr, script);
    holder.until("working").await;
    holder.signal(Signal::SIGTERM);
    holder.until("finishing").await;
    assert!(!is_free(&server, &["--wait", "1s"]).await);
    holder.write("go\n");
    assert_eq!(holder.end().await.signal(), Some(Signal::SIGTERM as i32));
    assert!(is_free(&server, &["--no-wait"]).await);
}

#[tokio::test]
async fn a_daemon_of_the_command_keeps_the_lock_unless_only_the_command_counts() {
    let server = server().await;
    let daemon = r#"sh -c 'setsid sh -c "echo pid=\$\$.; exec sleep 100" & exit 7'"#;
    let mut holder = Shell::start(&server.addr, &format!("exec kontiki lock job -- {daemon}"));
    let pid = printed_pid(&mut holder).await;
    holder.until(&format!("is held until the processes that it has started end: {pid} ")).await;
    assert!(!is_free(&server, &["--no-wait"]).await);
    holder.signal(Signal::SIGTERM);
    assert_eq!(holder.end().await.code(), Some(7));

    let mut holder =
        Shell::start(&server.addr, &format!("exec kontiki lock job --only-command -- {daemon}"));
    let pid = printed_pid(&mut holder).await;
    assert_eq!(holder.status().await.code(), Some(7));
    assert!(is_free(&server, &["--no-wait"]).await);
    kill(pid, Signal::SIGKILL).expect("the daemon still runs");
}

#[tokio::test]
async fn a_lost_lock_stops_every_process_at_a_terminal() {
    let server = server().await;
    let script = r#"echo 'trap "" TERM HUP; echo pid=$$.; exec sleep 100' >worker
        kontiki lock job --kill-after 200ms -- sh -c '(setsid sh worker &); sleep 100; :'; echo "ended with $?"; read go"#;
    let mut holder = Shell::at_terminal(&server.addr, script);
    let pid = printed_pid(&mut holder).await;
    server.ok(&["delete", "--prefix", "job/"]).await;
    assert!(holder.until("ended with 75").await.contains("another caller has removed it"));
    assert!(kill(pid, None).is_err(), "the worker has outlived the lock");
}

#[tokio::test]
async fn the_command_can_read_the_terminal_while_its_input_is_a_pipe() {
    let server = server().await;
    let script = r#"echo data | kontiki lock job -- sh -c 'echo Password:; read word </dev/tty; echo "got $word and $(cat)"'"#;
    let mut holder = Shell::at_terminal(&server.addr, script);
    holder.until("Password:").await;
    holder.write("word\n");
    holder.until("got word and data").await;
    assert!(holder.status().await.success());
}

#[tokio::test]
async fn ctrl_c_ends_a_shell_loop_and_the_background_processes_of_the_command() {
    let server = server().await;
    let script = "for _ in 1 2; do kontiki lock job --kill-after 200ms -- sh -c 'sleep 100 & echo \
                  holds; wait'; done";
    let mut holder = Shell::at_terminal(&server.addr, script);
    holder.until("holds").await;
    holder.write("\x03");
    assert_eq!(holder.status().await.signal(), Some(Signal::SIGINT as i32));
    assert!(is_free(&server, &["--no-wait"]).await);
}

#[tokio::test]
async fn ctrl_c_ends_a_shell_loop_that_waits_for_the_lock() {
    let server = server().await;
    let mut holder =
        Shell::start(&server.addr, "exec kontiki lock job -- sh -c 'echo holds; read go'");
    holder.until("holds").await;
    let mut waiter = Shell::at_terminal(
        &server.addr,
        "for _ in 1 2; do kontiki lock job --ttl 1h -- true; done",
    );
    leases(&server, 2).await;
    waiter.write("\x03");
    assert_eq!(waiter.status().await.signal(), Some(Signal::SIGINT as i32));
    leases(&server, 1).await;
}

/// If Ctrl-C is typed before the supervisor process exists, the supervisor misses the terminal's
/// SIGINT. It receives only the SIGVTALRM with which its parent relays the Ctrl-C.
#[tokio::test]
async fn a_relayed_ctrl_c_ends_a_waiter_with_sigint() {
    let server = server().await;
    let mut holder =
        Shell::start(&server.addr, "exec kontiki lock job -- sh -c 'echo holds; read go'");
    holder.until("holds").await;
    let mut waiter = Shell::start(&server.addr, "exec kontiki lock job -- true");
    leases(&server, 2).await;
    waiter.signal(Signal::SIGVTALRM);
    assert_eq!(waiter.status().await.signal(), Some(Signal::SIGINT as i32));
}

#[tokio::test]
async fn signals_that_arrive_after_the_command_has_ended_do_not_replace_its_status() {
    let server = server().await;
    for target in ["$$", "\\$PPID"] {
        let script = format!(
            r#"exec kontiki lock job -- sh -c "trap '' USR1; echo pid={target}.; read go; exit 7""#
        );
        let mut holder = Shell::start(&server.addr, &script);
        let pid = printed_pid(&mut holder).await;
        let signals = std::thread::spawn(move || while kill(pid, Signal::SIGUSR1).is_ok() {});
        holder.write("go\n");
        assert_eq!(holder.status().await.code(), Some(7), "{target}");
        signals.join().expect("the thread ends");
    }
}

#[tokio::test]
async fn a_job_keeps_its_lock_while_ctrl_z_suspends_it() {
    let server = server().await;
    let script = format!(
        "set -m; kontiki lock job {SHORT} -- sh -c 'echo holds; read go'; echo suspended; read go; \
         fg"
    );
    let mut holder = Shell::at_terminal(&server.addr, &script);
    holder.until("holds").await;
    // This check takes long enough for the supervisor to leave the shell's job before Ctrl-Z is
    // typed.
    assert!(!is_free(&server, &["--no-wait"]).await);
    holder.write("\x1a");
    holder.until("suspended").await;
    assert!(!is_free(&server, &["--wait", "6s"]).await);
    holder.write("go\ngo\n");
    assert!(holder.status().await.success());
}

#[tokio::test]
async fn the_lock_is_kept_while_kontiki_is_stopped() {
    let server = server().await;
    let mut holder = Shell::start(
        &server.addr,
        &format!("exec kontiki lock job {SHORT} -- sh -c 'echo holds; read go'"),
    );
    holder.until("holds").await;
    holder.signal(Signal::SIGSTOP);
    assert!(!is_free(&server, &["--wait", "6s"]).await);
    holder.signal(Signal::SIGCONT);
    holder.write("go\n");
    assert!(holder.end().await.success());
}

#[tokio::test]
async fn a_supervisor_that_was_paused_past_its_lease_kills_at_once() {
    let server = server().await;
    let script = r#"echo 'trap "echo got SIGTERM" TERM; kill -STOP $PPID; echo pid=$PPID.; while :; do sleep 0.1; done' >worker
        exec kontiki lock job --ttl 3s --kill-after 1s -- sh worker"#;
    let mut holder = Shell::start(&server.addr, script);
    let supervisor = printed_pid(&mut holder).await;
    let has_passed_on = is_free(&server, &["--wait", "30s"]).await;
    kill(supervisor, Signal::SIGCONT).expect("the supervisor is there");
    let said = holder.until("was lost").await;
    assert!(has_passed_on && !said.contains("got SIGTERM"), "{said}");
    assert_eq!(holder.end().await.code(), Some(75));
}

#[tokio::test]
async fn the_command_is_stopped_if_either_process_of_kontiki_is_killed() {
    let server = server().await;
    let script = "exec kontiki lock job --ttl 1h -- sh -c 'echo pid=$PPID.; sleep 100; :'";
    let mut holder = Shell::start(&server.addr, script);
    printed_pid(&mut holder).await;
    holder.signal(Signal::SIGKILL);
    holder.end().await;
    assert!(is_free(&server, &["--no-wait"]).await);

    let mut holder = Shell::start(&server.addr, script);
    kill(printed_pid(&mut holder).await, Signal::SIGKILL).expect("the supervisor runs");
    assert_eq!(holder.end().await.code(), Some(75));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_real_time_signal_that_kills_the_command_is_reported_as_by_a_shell() {
    let server = server().await;
    let (code, _, said) = server.run(&["lock", "job", "--", "sh", "-c", "kill -40 $$"]).await;
    assert_eq!(code, Some(128 + 40), "{said}");

    // The exit status of an orphaned descendant must not be mistaken for the command's.
    let script = r#"(sh -c 'kill -41 $$' &) | cat; exit 7"#;
    let (code, _, said) = server.run(&["lock", "job", "--", "sh", "-c", script]).await;
    assert_eq!(code, Some(7), "{said}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_command_is_stopped_if_a_real_time_signal_kills_the_supervisor() {
    let server = server().await;
    let mut holder = Shell::start(
        &server.addr,
        "exec kontiki lock job -- sh -c 'kill -40 $PPID; exec sleep 100'",
    );
    holder
        .until(
            "a real-time signal has ended the process that held the lock, so the command was \
             killed",
        )
        .await;
    assert_eq!(holder.end().await.code(), Some(75));
}

#[tokio::test]
async fn signals_are_passed_on_and_do_not_end_the_lock() {
    let server = server().await;
    let script = r#"echo 'for s in HUP INT QUIT TERM USR1 USR2 ALRM; do trap "echo got SIG$s" $s; done; echo holds
            until read -t 0.1 go; do :; done' >worker
        exec kontiki lock job -- bash worker"#;
    for start in [Shell::start, Shell::at_terminal] {
        let mut holder = start(&server.addr, script);
        holder.until("holds").await;
        for signal in ["SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGALRM"] {
            holder.signal(signal.parse().expect("a signal"));
            holder.until(&format!("got {signal}")).await;
        }
        assert!(!is_free(&server, &["--no-wait"]).await);
        holder.write("go\n");
        assert!(holder.status().await.success());
    }
}

#[tokio::test]
async fn a_script_without_an_interpreter_line_is_run_by_the_shell() {
    let server = server().await;
    let script = r#"mkdir bin; echo 'echo "got $# [$1]"; kontiki lock job --no-wait -- true || exit 7' >bin/plain; chmod +x bin/plain
        PATH=$PWD/bin:$PATH exec kontiki lock job -- plain 'a $b' ''"#;
    let mut holder = Shell::start(&server.addr, script);
    holder.until("got 2 [a $b]").await;
    assert_eq!(holder.end().await.code(), Some(7));
}

#[tokio::test]
async fn the_command_inherits_ignored_signals_and_no_others() {
    let server = server().await;
    // Compare only the low bits of the signal masks, because the C library reserves some signals
    // above 31.
    let script = r#"masks() { "$@" cat /proc/self/status | sed -n 's/^Sig\(Ign\|Blk\):.*\(.......\)$/\2/p' | xargs; }
        echo "plain $(masks kontiki lock job --)"; echo "nohup $(masks nohup kontiki lock job --)""#;
    let mut shell = Shell::start(&server.addr, script);
    shell.until("plain 0000000 0000000").await;
    shell.until("nohup 0000000 0000001").await;
}

#[tokio::test]
async fn a_refused_caller_leaves_the_line_and_a_removed_one_hears_why() {
    let (_, secret, _) = crate::run(&mut crate::command(&["secret"])).await;
    let server = Server::start(&[], &[("KONTIKI_SECRET", secret.trim())], Stdio::null()).await;
    let script = r#"set -e
        root() { KONTIKI_SECRET=SECRET_HERE kontiki --timeout 60s "$@"; }
        until root put --ttl 1s probe v; do sleep 0.1; done
        root user add cron >token
        root user grant cron write
        kontiki --token-file token lock job --ttl 1h -- true || echo "refused with $?"
        root lock job --no-wait -- echo free
        root user grant cron read,write
        mkfifo holds
        (read _ <holds; root user remove cron) &
        kontiki --token-file token lock job --ttl 3s -- sh -c 'echo >holds; sleep 100' || echo "ended with $?""#;
    let mut shell = Shell::start(&server.addr, &script.replace("SECRET_HERE", secret.trim()));
    shell.until("refused with 6").await;
    shell.until("free").await;
    shell.until("so the command was stopped: ").await;
    let why = shell.until("ended with 75").await;
    assert!(why.contains("no user of this cluster has the key"), "{why}");
}
