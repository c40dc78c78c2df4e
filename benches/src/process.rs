//! Resource use of processes, from procfs.

use std::{fs, io, time::Duration};

/// Returns the resident memory of a process in bytes (`VmRSS` of proc_pid_status(5)).
pub fn resident(pid: u32) -> io::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kilobytes = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"))
        .and_then(|number| number.trim().parse::<u64>().ok());
    kilobytes.map(|kilobytes| kilobytes * 1024).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "no VmRSS: the process has exited",
        )
    })
}

/// Returns the processor time of the running threads of a process: the first number of `/proc/…/schedstat`, in
/// nanoseconds.
pub fn processor_time(pid: u32) -> io::Result<Duration> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))?;
    let mut total = Duration::ZERO;
    for thread in threads {
        let line = fs::read_to_string(thread?.path().join("schedstat"))?;
        let nanoseconds = line.split(' ').next().and_then(|word| word.parse().ok());
        let strange = || io::Error::new(io::ErrorKind::InvalidData, "invalid format of schedstat");
        total += Duration::from_nanos(nanoseconds.ok_or_else(strange)?);
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_process_has_resident_memory() {
        assert!(resident(std::process::id()).unwrap() > 100_000);
    }

    #[test]
    fn missing_process_returns_an_error() {
        assert!(resident(u32::MAX).is_err());
    }
}
