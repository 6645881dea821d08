//! The tools that build and run a program for a kind of processor, which may be another than this
//! machine's. They have the names that Debian gives them.

use std::io::Read as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use types::Architecture;

use crate::programs;

/// The tools for one kind of processor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Toolchain(pub Architecture);

impl Toolchain {
    /// That of this machine.
    pub const OWN: Toolchain = Toolchain(Architecture::OWN);

    /// The one that the program in `file` was built for.
    pub fn of_program(file: &Path) -> anyhow::Result<Toolchain> {
        let mut header = [0; 20];
        let read = std::fs::File::open(file).and_then(|mut file| file.read_exact(&mut header));
        read.with_context(|| format!("cannot read {}", file.display()))?;
        match header {
            [0x7f, b'E', b'L', b'F', .., 62, 0] => Ok(Toolchain(Architecture::X86_64)),
            [0x7f, b'E', b'L', b'F', .., 183, 0] => Ok(Toolchain(Architecture::Arm64)),
            _ => bail!("{} is no program for Linux on x86-64 or arm64", file.display()),
        }
    }

    /// Its name as `uname -m` prints it.
    pub fn machine(self) -> &'static str {
        match self.0 {
            Architecture::X86_64 => "x86_64",
            Architecture::Arm64 => "aarch64",
        }
    }

    /// Its name in Debian's packages and in container images.
    pub fn debian_name(self) -> &'static str {
        match self.0 {
            Architecture::X86_64 => "amd64",
            Architecture::Arm64 => "arm64",
        }
    }

    /// Rust's name for it.
    pub fn target(self) -> String {
        format!("{}-unknown-linux-gnu", self.machine())
    }

    /// The name of one of the C compiler's programs, such as `strip`.
    pub fn tool(self, name: &str) -> String {
        if self == Self::OWN { name.into() } else { format!("{}-linux-gnu-{name}", self.machine()) }
    }

    /// Fails, and says what to install, unless this machine can run programs for this processor.
    pub fn check_tools(self) -> anyhow::Result<()> {
        let exists = |tool: &String| Command::new(tool).arg("--version").output().is_ok();
        ensure!(
            self == Self::OWN || [self.tool("gcc"), self.emulator()].iter().all(exists),
            "a build for another processor needs its tools: run 'rustup target add {}' and \
             'sudo apt install crossbuild-essential-{} qemu-user-static'",
            self.target(),
            self.debian_name()
        );
        Ok(())
    }

    /// A command of cargo that builds a release for this processor.
    pub fn cargo(self, subcommand: &str) -> Command {
        let mut cargo = programs::command("cargo", &[subcommand, "--release", "--locked"]);
        if self != Self::OWN {
            let target = self.target();
            let linker = format!("CARGO_TARGET_{}_LINKER", target.to_uppercase().replace('-', "_"));
            cargo.args(["--target", &target]).env(linker, self.tool("gcc"));
        }
        cargo
    }

    /// Where [`Self::cargo`] puts what it builds, below the workspace's root.
    pub fn release_folder(self) -> String {
        if self == Self::OWN {
            "target/release".into()
        } else {
            format!("target/{}/release", self.target())
        }
    }

    /// The prefix of its C library, unless that is this machine's.
    pub fn libraries(self) -> Option<String> {
        (self != Self::OWN).then(|| format!("/usr/{}-linux-gnu", self.machine()))
    }

    /// A command that runs `program`, under emulation if this machine cannot run it.
    pub fn command(self, program: &Path) -> Command {
        let Some(libraries) = self.libraries() else { return Command::new(program) };
        let mut emulator = Command::new(self.emulator());
        emulator.args(["-L", &libraries]).arg(program);
        emulator
    }

    fn emulator(self) -> String {
        format!("qemu-{}-static", self.machine())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_tells_its_architecture() {
        let own = std::env::current_exe().unwrap();
        assert_eq!(Toolchain::of_program(&own).unwrap(), Toolchain::OWN);

        let script = Toolchain::of_program(&programs::root().join("run"));
        assert!(script.unwrap_err().to_string().contains("is no program for Linux"));
    }
}
