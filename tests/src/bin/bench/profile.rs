//! CPU profiles of the whole machine, by Linux's `perf`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const NO_PERF: &str = "profiles need perf: 'apt install linux-perf', and root or 'sysctl \
                       kernel.perf_event_paranoid=-1'";

/// A running `perf record`.
pub struct Recording {
    title: String,
    file: PathBuf,
    perf: Child,
}

impl Recording {
    /// Returns when samples are being taken. They go to a file in `dir` that is named after
    /// `title`.
    pub fn start(dir: &Path, title: &str) -> Recording {
        std::fs::create_dir_all(dir).expect("a directory for profiles");
        let words: Vec<&str> = title
            .split(|letter: char| !letter.is_ascii_alphanumeric())
            .filter(|word| !word.is_empty())
            .collect();
        let file = dir.join(format!("{}.data", words.join("-").to_lowercase()));

        // perf records for as long as `cat` runs, which it starts when it is ready.
        let mut command = Command::new("perf");
        command
            .args(["record", "-q", "-a", "-g", "-F", "2000", "-e", "cpu-clock", "-o"])
            .arg(&file)
            .arg("cat");
        let mut perf = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect(NO_PERF);

        let mut echo = String::new();
        let _ = perf.stdin.as_mut().expect("a pipe").write_all(b"\n");
        let _ = BufReader::new(perf.stdout.as_mut().expect("a pipe")).read_line(&mut echo);
        assert!(!echo.is_empty(), "{NO_PERF}");
        Recording { title: title.to_owned(), file, perf }
    }

    /// Ends the recording, and prints the threads and the functions that took the most time.
    /// `swapper` is a CPU that has nothing to do.
    pub fn report(mut self) {
        // This closes the input of `cat`.
        assert!(self.perf.wait().expect("perf ends").success(), "{NO_PERF}");
        println!("\n{}\nperf report -i {}", self.title, self.file.display());

        for (columns, percent_min) in [("comm", "0.5"), ("comm,sym", "0.7")] {
            let mut command = Command::new("perf");
            command.args([
                "report",
                "-q",
                "--stdio",
                "--no-children",
                "-g",
                "none",
                "--sort",
                columns,
                "--percent-limit",
                percent_min,
            ]);

            let report = command.arg("-i").arg(&self.file).output().expect(NO_PERF);
            println!();
            String::from_utf8_lossy(&report.stdout)
                .lines()
                .filter(|line| !line.is_empty())
                .for_each(|line| println!("{:.140}", line.trim_end()));
        }
    }
}
