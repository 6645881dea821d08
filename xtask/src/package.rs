//! Makes the Debian package and the tar file from one program, and starts their trials. What is not
//! generated is in `deploy/debian`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use types::Architecture;

use crate::programs;
use crate::toolchain::Toolchain;

/// Where each shell looks for completions, below the prefix.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/varve"),
    ("zsh", "share/zsh/vendor-completions/_varve"),
    ("fish", "share/fish/vendor_completions.d/varve.fish"),
];
/// The files below the prefix that name other files of the package by their whole path.
const FILES_WITH_PATHS: [&str; 3] = [
    "lib/systemd/system/varve.service",
    "lib/systemd/system/varve-node.service",
    "sbin/varve-admin",
];
/// Debian requires an address. `DEBFULLNAME` and `DEBEMAIL` give a real one.
const MAINTAINER: [(&str, &str); 2] =
    [("DEBFULLNAME", "Varve"), ("DEBEMAIL", "varve@example.invalid")];

/// Options of `cargo xtask package`.
#[derive(clap::Args)]
pub struct Args {
    /// Pack this program, and build none.
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Build for this kind of processor [default: this machine's]
    #[arg(long, value_name = "x86-64|arm64", conflicts_with = "program")]
    architecture: Option<Architecture>,
}

/// Options of `cargo xtask try-package`.
#[derive(clap::Args)]
pub struct TrialArgs {
    #[command(flatten)]
    package: Args,
    /// The program that the upgrade begins with [default: the same one]
    #[arg(long, value_name = "FILE")]
    earlier: Option<PathBuf>,
}

/// Options of `cargo xtask try-vm`.
#[derive(clap::Args)]
pub struct MachineArgs {
    #[command(flatten)]
    package: Args,
    /// The file system that the cluster is on.
    #[arg(long, default_value = "xfs", value_parser = ["xfs", "ext4", "btrfs"])]
    file_system: String,
}

/// The files in `target/package`.
pub struct Packages {
    toolchain: Toolchain,
    program: PathBuf,
    deb: PathBuf,
    tar: PathBuf,
}

/// Which build a program is.
struct Build {
    toolchain: Toolchain,
    /// As the program prints it: `0.2.0+3891a1f`.
    version: String,
    /// The time of its commit in seconds since 1970, if this checkout has that commit.
    committed: Option<u64>,
}

/// Returns what `command` prints, without the last line's end.
fn output(command: &mut Command) -> anyhow::Result<String> {
    let done = command.stderr(Stdio::inherit()).output();
    let done = done.with_context(|| format!("cannot run {}", command.get_program().display()))?;
    ensure!(done.status.success(), "{command:?} failed");
    Ok(String::from_utf8(done.stdout)?.trim_end().to_owned())
}

/// Runs a program in `dir`, and returns what it prints.
fn run_in(dir: &Path, program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    output(Command::new(program).args(arguments).current_dir(dir))
}

fn write(file: &Path, text: &str) -> anyhow::Result<()> {
    fs::create_dir_all(file.parent().context("a file has no folder")?)?;
    fs::write(file, format!("{}\n", text.trim_end()))
        .with_context(|| format!("cannot write {}", file.display()))
}

fn maintainer() -> String {
    let [name, address] =
        MAINTAINER.map(|(variable, default)| std::env::var(variable).unwrap_or(default.into()));
    format!("{name} <{address}>")
}

impl Build {
    fn of(program: &Path, root: &Path) -> anyhow::Result<Build> {
        let toolchain = Toolchain::of_program(program)?;
        toolchain.check_tools()?;
        let printed = output(toolchain.command(program).arg("--version"))?;
        let version = printed.strip_prefix("varve ").context("that program is not varve")?;
        let time_of = |(_, commit)| {
            let arguments = ["show", "--no-patch", "--format=%ct", commit, "--"];
            let done = Command::new("git").args(arguments).current_dir(root).output().ok()?;
            String::from_utf8(done.stdout).ok()?.trim().parse().ok()
        };
        let committed = version.split_once('+').and_then(time_of);
        Ok(Build { toolchain, version: version.into(), committed })
    }

    /// Commits have no order, so their time comes first: apt then takes a later one as an upgrade.
    fn debian_version(&self) -> String {
        match self.version.split_once('+') {
            Some((release, commit)) => {
                format!("{release}+{}.{commit}", self.committed.unwrap_or_default())
            }
            None => self.version.clone(),
        }
    }

    fn changelog(&self, root: &Path) -> anyhow::Result<String> {
        let time = self.committed.map_or("now".into(), |seconds| format!("@{seconds}"));
        let date = run_in(root, "date", &["--utc", "--rfc-email", "--date", &time])?;
        Ok(format!(
            "varve ({}) unstable; urgency=medium\n\n  \
             * Varve {}. Its commits say what has changed.\n\n -- {}  {date}",
            self.debian_version(),
            self.version,
            maintainer()
        ))
    }
}

/// Makes the packages, in the place of earlier ones.
pub fn make(root: &Path, arguments: &Args) -> anyhow::Result<Packages> {
    let given = match &arguments.program {
        Some(program) => std::path::absolute(program)?,
        None => {
            let toolchain = arguments.architecture.map_or(Toolchain::OWN, Toolchain);
            toolchain.check_tools()?;
            programs::run_command(toolchain.cargo("build").args(["--bin", "varve"]))?;
            root.join(toolchain.release_folder()).join("varve")
        }
    };
    let build = Build::of(&given, root)?;

    let target = root.join("target/package");
    let work = tempfile::tempdir()?;
    let tree = work.path().join("debian/varve");
    fill_tree(root, &given, &build, &tree)?;
    if target.exists() {
        fs::remove_dir_all(&target)?;
    }
    fs::create_dir_all(&target)?;

    let program = target.join("varve");
    fs::copy(tree.join("usr/bin/varve"), &program)?;
    let tar = make_tar(root, &build, &tree, &target)?;
    let deb = make_deb(root, &build, work.path(), &target)?;
    for file in [&program, &tar, &deb] {
        println!("{} ({} MiB)", file.display(), fs::metadata(file)?.len() >> 20);
    }
    Ok(Packages { toolchain: build.toolchain, program, deb, tar })
}

/// Makes the packages, and tries them and the container image.
pub fn try_out(root: &Path, arguments: &TrialArgs) -> anyhow::Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "the trial needs root");
    let Packages { toolchain, program, deb, tar } = make(root, &arguments.package)?;
    ensure!(
        toolchain == Toolchain::OWN,
        "this trial needs a machine with that processor: run 'cargo xtask try-arm64'"
    );
    let earlier = arguments.earlier.as_ref().map_or(Ok(program), fs::canonicalize)?;
    let [deb, tar, earlier] = [deb, tar, earlier].map(|file| file.display().to_string());
    programs::run("deploy/debian/try", &[&deb, &tar, &earlier])?;
    programs::run("deploy/container/try", &[])
}

/// Makes the Debian package, and tries it in a virtual machine.
pub fn try_in_machine(root: &Path, arguments: &MachineArgs) -> anyhow::Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "the trial needs root");
    let deb = make(root, &arguments.package)?.deb.display().to_string();
    programs::run("deploy/debian/try-vm", &[&deb, &arguments.file_system])
}

/// Tries the build for arm64 under emulation: redo against Postgres for that processor, the package
/// in a virtual machine, and the container image.
pub fn try_arm64(root: &Path) -> anyhow::Result<()> {
    const ARM64: Toolchain = Toolchain(Architecture::Arm64);
    ensure!(rustix::process::geteuid().is_root(), "the trial needs root");
    let deb = make(root, &Args { program: None, architecture: Some(ARM64.0) })?.deb;

    let system = programs::install("vendor/postgres/emulated", &[ARM64.debian_name()])?;
    let mut tests = ARM64.cargo("test");
    tests.args(["--package", "pgformat", "--package", "redo", "--tests"]);
    tests.env("QEMU_LD_PREFIX", &system);
    tests.env("VARVE_TEST_POSTGRES", format!("{system}/usr/lib/postgresql/15"));
    tests.env("VARVE_TEST_SUITES", programs::install("vendor/postgres/build", &["--tests"])?);
    programs::run_command(&mut tests)?;

    programs::run("deploy/debian/try-vm", &[&deb.display().to_string(), "ext4"])?;
    programs::run("deploy/container/try", &["trixie", ARM64.debian_name()])
}

/// Puts into `tree` what both packages have, at the places that it has on Debian.
fn fill_tree(root: &Path, program: &Path, build: &Build, tree: &Path) -> anyhow::Result<()> {
    let source = root.join("deploy/debian");
    let prefix = tree.join("usr");
    for folder in ["bin", "share/man/man1"] {
        fs::create_dir_all(prefix.join(folder))?;
    }
    output(Command::new("cp").arg("-R").arg(source.join("files/.")).arg(tree))?;
    let mut strip = Command::new(build.toolchain.tool("strip"));
    strip.args(["--remove-section=.comment", "-o"]).arg(prefix.join("bin/varve")).arg(program);
    output(&mut strip)?;

    let varve = || build.toolchain.command(program);
    for (shell, file) in COMPLETIONS {
        write(&prefix.join(file), &output(varve().args(["completion", shell]))?)?;
    }
    output(varve().arg("man").arg(prefix.join("share/man/man1")))?;

    let documents = prefix.join("share/doc/varve");
    write(&documents.join("changelog"), &build.changelog(root)?)?;
    write(&documents.join("third-party-licenses"), &third_party_licenses(build.toolchain)?)?;
    run_in(&prefix, "gzip", &["-9nr", "share/man", "share/doc"])?;
    fs::copy(source.join("copyright"), documents.join("copyright"))?;
    Ok(())
}

/// Gives the files in `tree` their modes, whatever the umask was.
fn set_modes(tree: &Path) -> anyhow::Result<()> {
    run_in(tree, "chmod", &["-R", "u=rwX,go=rX,a-s", "."])?;
    run_in(tree, "chmod", &["600", "etc/varve/environment"]).map(drop)
}

/// The tar file has one folder, laid out like `/usr/local`. It runs wherever it is unpacked.
fn make_tar(root: &Path, build: &Build, tree: &Path, target: &Path) -> anyhow::Result<PathBuf> {
    let name = format!("varve-{}-linux-{}", build.version, build.toolchain.machine());
    let work = tempfile::tempdir()?;
    let prefix = work.path().join(&name);
    fs::create_dir(&prefix)?;
    output(Command::new("cp").args(["-R", "usr/.", "etc"]).arg(&prefix).current_dir(tree))?;
    fs::copy(root.join("LICENSE"), prefix.join("share/doc/varve/LICENSE"))?;

    for file in FILES_WITH_PATHS.map(|file| prefix.join(file)) {
        write(&file, &fs::read_to_string(&file)?.replace("/usr/", "/usr/local/"))?;
    }
    // Only Debian's zsh knows the other folder.
    run_in(&prefix.join("share/zsh"), "mv", &["vendor-completions", "site-functions"])?;
    set_modes(&prefix)?;

    let file = target.join(format!("{name}.tar.gz"));
    let mut tar = Command::new("tar");
    tar.args(["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "-czf"]).arg(&file);
    output(tar.arg(name).current_dir(work.path()))?;
    Ok(file)
}

/// `work` has the tree in its folder for Debian, where dpkg-shlibdeps expects it.
fn make_deb(root: &Path, build: &Build, work: &Path, target: &Path) -> anyhow::Result<PathBuf> {
    let source = root.join("deploy/debian");
    let tree = work.join("debian/varve");
    let overrides = fs::read_to_string(source.join("lintian-overrides"))?;
    write(&tree.join("usr/share/lintian/overrides/varve"), &overrides)?;
    // The systemd of Debian 12 reads both places, but its tools for packages know only this one.
    fs::create_dir(tree.join("lib"))?;
    fs::rename(tree.join("usr/lib/systemd"), tree.join("lib/systemd"))?;

    write(&work.join("debian/control"), "Source: varve\n\nPackage: varve\nArchitecture: any")?;
    output(Command::new("cp").arg("-R").arg(source.join("DEBIAN")).arg(&tree))?;
    let architecture = build.toolchain.debian_name();
    let libraries = needed_libraries(work, build.toolchain)?;
    let size = run_in(&tree, "du", &["-sk", "--apparent-size", "."])?;

    // A package's dependencies must be on one line.
    let mut control = fs::read_to_string(source.join("control"))?.replace("\\\n", "");
    for (name, value) in [
        ("@VERSION@", build.debian_version().as_str()),
        ("@ARCHITECTURE@", architecture),
        ("@MAINTAINER@", &maintainer()),
        ("@SIZE@", size.split('\t').next().unwrap_or_default()),
        ("@LIBRARIES@", &libraries),
    ] {
        control = control.replace(name, value);
    }
    write(&tree.join("DEBIAN/control"), &control)?;
    let sums = run_in(&tree, "find", &["lib", "usr", "-type", "f", "-exec", "md5sum", "{}", "+"])?;
    write(&tree.join("DEBIAN/md5sums"), &sums)?;
    set_modes(&tree)?;

    let file = target.join(format!("varve_{}_{architecture}.deb", build.debian_version()));
    let mut dpkg = Command::new("dpkg-deb");
    // Higher levels take several times as long, and save a few megabytes.
    output(dpkg.args(["--root-owner-group", "-Zxz", "-z2", "--build"]).arg(&tree).arg(&file))?;
    Ok(file)
}

/// The packages with the shared libraries of the program in `work`, as a line of dependencies.
fn needed_libraries(work: &Path, toolchain: Toolchain) -> anyhow::Result<String> {
    let name = toolchain.debian_name();
    let mut search = Command::new("dpkg-architecture");
    search.args(["-a", name, "-c", "dpkg-shlibdeps", "-O", "debian/varve/usr/bin/varve"]);
    search.args(toolchain.libraries().map(|prefix| format!("-l{prefix}/lib")));
    search.env("CC", toolchain.tool("gcc")).current_dir(work);
    let found = output(&mut search).context("the package dpkg-dev is needed")?;
    // The packages for cross-builds stand in for those without that ending.
    Ok(found.trim_start_matches("shlibs:Depends=").replace(&format!("-{name}-cross"), ""))
}

/// The licenses of the libraries in the program. Most of them demand that their text goes along.
fn third_party_licenses(toolchain: Toolchain) -> anyhow::Result<String> {
    let platform = format!("--filter-platform={}", toolchain.target());
    let arguments = ["metadata", "--locked", "--format-version=1", &platform];
    let metadata: Value =
        serde_json::from_str(&output(&mut programs::command("cargo", &arguments))?)?;

    let mut list = String::from(
        "The program is built with these libraries, unchanged. Cargo fetches their source by name\n\
         and version.\n\n",
    );
    let mut users_of_texts: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for library in libraries_of("control_plane", &metadata) {
        let [name, version, license, manifest] = ["name", "version", "license", "manifest_path"]
            .map(|field| library[field].as_str().unwrap_or_default());
        list += &format!("{name} {version}: {license}\n");
        for text in license_texts(&Path::new(manifest).with_file_name(""))? {
            users_of_texts.entry(text).or_default().insert(name);
        }
    }

    for (text, users) in users_of_texts {
        list += &format!("\n======== {}\n\n{text}\n", Vec::from_iter(users).join(", "));
    }
    Ok(list)
}

/// The crates from outside of the workspace that `program` needs, apart from builds and tests.
fn libraries_of<'a>(program: &str, metadata: &'a Value) -> Vec<&'a Value> {
    let items = |list: &'a Value| list.as_array().into_iter().flatten();
    let own = items(&metadata["packages"]).filter(|package| package["name"] == program);
    let mut pending = Vec::from_iter(own.map(|package| &package["id"]));

    let mut needed = Vec::new();
    while let Some(id) = pending.pop() {
        if needed.contains(&id) {
            continue;
        }
        needed.push(id);
        let node = items(&metadata["resolve"]["nodes"]).filter(|node| node["id"] == *id);
        for edge in node.flat_map(|node| items(&node["deps"])) {
            if items(&edge["dep_kinds"]).any(|kind| kind["kind"].is_null()) {
                pending.push(&edge["pkg"]);
            }
        }
    }
    items(&metadata["packages"])
        .filter(|package| needed.contains(&&package["id"]) && !package["source"].is_null())
        .collect()
}

/// The licenses and notices in a crate's folder and right below it, where C libraries are bundled.
fn license_texts(folder: &Path) -> anyhow::Result<Vec<String>> {
    let pattern = ".*/\\(licen[sc]e\\|copying\\|copyright\\|notice\\)[^/]*";
    let files = run_in(folder, "find", &["-maxdepth", "2", "-type", "f", "-iregex", pattern])?;
    let read = |file| Ok(String::from_utf8_lossy(&fs::read(folder.join(file))?).trim().to_owned());
    files.lines().map(read).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn lines_of(file: &str) -> Vec<String> {
        let text = fs::read_to_string(programs::root().join("deploy").join(file)).unwrap();
        text.lines().map(|line| line.trim().to_owned()).collect()
    }

    fn assert_has(file: &str, wanted: &[&str]) {
        let lines = lines_of(file);
        for line in wanted {
            assert!(lines.iter().any(|found| found == line), "{file} lacks the line {line}");
        }
    }

    /// Without `User=` there is no `HOME`. Without `KillMode=mixed` systemd signals the safekeeper
    /// together with the computes that need it (hazard H-N21).
    #[test]
    fn the_units_have_a_user_and_credentials_and_a_node_stops_its_own_processes() {
        let credentials = "EnvironmentFile=-/etc/varve/environment";
        let [single, node, _] = FILES_WITH_PATHS.map(|file| format!("debian/files/usr/{file}"));
        assert_has(&single, &["User=varve", credentials]);
        assert_has(&node, &["User=root", credentials, "KillMode=mixed"]);
    }

    #[test]
    fn the_chart_and_the_container_have_the_version_of_the_workspace() {
        let version = env!("CARGO_PKG_VERSION");
        let chart = [format!("version: {version}"), format!("appVersion: {version}")];
        assert_has("helm/varve/Chart.yaml", &[&chart[0], &chart[1]]);
        assert_has("container/compose.yaml", &[&format!("image: varve:{version}")]);

        let rust = format!("ARG BUILDER=rust:{}-slim-bookworm", env!("CARGO_PKG_RUST_VERSION"));
        assert_has("container/Containerfile", &[&rust]);
    }

    #[test]
    fn the_version_of_a_package_has_the_time_before_the_commit() {
        let toolchain = Toolchain::OWN;
        let of = |version: &str, committed| Build { toolchain, version: version.into(), committed };
        assert_eq!(of("0.2.0+abc1234", Some(1700)).debian_version(), "0.2.0+1700.abc1234");
        assert_eq!(of("0.2.0+abc1234", None).debian_version(), "0.2.0+0.abc1234");
        assert_eq!(of("0.2.0", None).debian_version(), "0.2.0");
    }

    #[test]
    fn licenses_are_listed_for_indirect_libraries_but_not_for_those_of_tests() {
        let package = |name, source: Value| json!({"id": name, "name": name, "source": source});
        let edge = |name, kind: Value| json!({"pkg": name, "dep_kinds": [{"kind": kind}]});
        let metadata = json!({
            "packages": [
                package("program", Value::Null),
                package("own", Value::Null),
                package("used", "registry".into()),
                package("tested", "registry".into()),
            ],
            "resolve": {"nodes": [
                {"id": "program", "deps": [edge("own", Value::Null), edge("tested", "dev".into())]},
                {"id": "own", "deps": [edge("used", Value::Null)]},
            ]},
        });
        assert_eq!(libraries_of("program", &metadata), [&metadata["packages"][2]]);
    }
}
