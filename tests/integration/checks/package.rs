//! Checks the package for the registry, and follows the README in a project outside the checkout: adds windlass, and runs the
//! program of the README.
//!
//! The project starts with the lock file of windlass, so cargo needs no registry.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use tokio::io::{AsyncBufReadExt, BufReader};

use crate::support::bounded;
use crate::{CHECKOUT, read_files, read_toml};

const README: &str = include_str!("../../../README.md");

/// The start of each link to the API documentation.
const API: &str = "https://docs.rs/windlass/latest/windlass/";

/// The place of windlass in the commands of the README.
const PATH_OPTION: &str = "--path ../windlass";

/// A temporary folder with the project `shop`.
struct Workshop(PathBuf);

impl Workshop {
    fn new(name: &str) -> Self {
        let workshop = Self(env::temp_dir().join(format!("windlass-{name}-{}", std::process::id())));
        fs::create_dir(&workshop.0).unwrap();
        run(workshop.cargo("new --vcs none shop").current_dir(&workshop.0));
        fs::copy(Path::new(CHECKOUT).join("Cargo.lock"), workshop.0.join("shop/Cargo.lock")).unwrap();
        let programs = README.split("```rust\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
        fs::write(workshop.0.join("shop/src/main.rs"), String::from_iter(programs)).unwrap();
        workshop
    }

    /// Returns a command of cargo in the project. Its builds stay for the next run.
    fn cargo(&self, arguments: &str) -> Command {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(arguments.split(' ')).current_dir(self.0.join("shop"));
        for (name, _) in env::vars() {
            if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
                cargo.env_remove(name);
            }
        }
        cargo.env_remove("RUSTC_BOOTSTRAP").env("CARGO_HOME", cargo_home()).env("CARGO_TARGET_DIR", target());
        cargo
    }

    /// Runs the commands `cargo add` of the README, with this place of windlass.
    fn add_dependencies(&self, place: &str) {
        let commands: Vec<_> = README.lines().filter(|line| line.starts_with("cargo add ")).collect();
        assert!(commands[0].contains(PATH_OPTION), "{commands:?}");
        for command in commands {
            let arguments = command["cargo ".len()..].split('#').next().unwrap().trim();
            run(self.cargo(&arguments.replace(PATH_OPTION, place)).arg("--offline"));
        }
    }

    async fn check_program(&self) {
        run(&mut self.cargo("build --offline"));
        let mut shop = tokio::process::Command::new(target().join("debug/shop"));
        let mut shop = shop.current_dir(&self.0).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut lines = BufReader::new(shop.stdout.take().unwrap()).lines();
        for expected in ["the consumer has started", "shipped order 7: a lamp"] {
            while !bounded(expected, lines.next_line()).await.unwrap().unwrap().contains(expected) {}
        }
        crate::support::processes::terminate(shop.id().unwrap());
        assert!(bounded("the end", shop.wait()).await.unwrap().success());
        assert!(self.0.join("queue.db").exists() && !self.0.join("queue.db-wal").exists());
    }
}

impl Drop for Workshop {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).unwrap();
    }
}

fn target() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("package")
}

/// Returns a home for cargo with the registry and the settings of the user. The clones of this test stay out of the real one.
fn cargo_home() -> PathBuf {
    let real =
        env::var_os("CARGO_HOME").map_or_else(|| env::home_dir().unwrap().join(".cargo"), PathBuf::from);
    let home = target().join("home");
    fs::create_dir_all(&home).unwrap();
    for shared in ["registry", "config.toml"] {
        if real.join(shared).exists() && !home.join(shared).is_symlink() {
            std::os::unix::fs::symlink(real.join(shared), home.join(shared)).unwrap();
        }
    }
    home
}

/// Returns the output of a command that succeeds.
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}:\n{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

async fn build_from_the_package() {
    let workshop = Workshop::new("package");
    run(workshop.cargo("package --offline --locked --allow-dirty").current_dir(CHECKOUT));
    let manifest = read_toml("Cargo.toml");
    let version = manifest["package"]["version"].as_str().unwrap();
    let package = target().join(format!("package/windlass-{version}.crate"));
    let unpacked = workshop.0.join("windlass");
    fs::create_dir(&unpacked).unwrap();
    run(Command::new("tar").arg("-xzf").arg(package).arg("--strip-components=1").current_dir(&unpacked));
    for unneeded in ["tests", "benches", "CONTRIBUTING.md"] {
        assert!(!unpacked.join(unneeded).exists(), "the package has {unneeded}");
    }
    workshop.add_dependencies(PATH_OPTION);
    workshop.check_program().await;

    // docs.rs has a nightly compiler, and sets this `cfg` and this variable.
    let mut doc = workshop.cargo("doc --offline --lib --no-deps --all-features");
    doc.env("RUSTC_BOOTSTRAP", "windlass")
        .env("RUSTDOCFLAGS", "--cfg docsrs -D warnings")
        .env("DOCS_RS", "1");
    run(doc.current_dir(&unpacked));
    check_api_links(&target().join("doc/windlass"));
}

/// Checks that each link from the manual to docs.rs has its page and its anchor in this output of rustdoc.
fn check_api_links(documentation: &Path) {
    let pages = read_files("docs", "md");
    let links =
        Vec::from_iter(pages.iter().flat_map(|page| page.lines()).filter_map(|line| line.split_once(API)));
    assert!(links.len() > 100);
    for (_, url) in links {
        let (file, anchor) = url.split_once('#').unwrap_or((url, "main-content"));
        let html =
            fs::read_to_string(documentation.join(file)).unwrap_or_else(|error| panic!("{url}: {error}"));
        assert!(html.contains(&format!("id=\"{anchor}\"")), "{url} has no such anchor");
    }
}

async fn build_from_git() {
    let workshop = Workshop::new("git");
    // A new repository, so that the test also covers changes that are not committed.
    let repository = workshop.0.join("windlass");
    run(Command::new("git").args(["init", "--quiet"]).arg(&repository));
    let git = |arguments: &str| {
        let mut git = Command::new("git");
        git.env("GIT_DIR", repository.join(".git"))
            .env("GIT_CONFIG_GLOBAL", "/dev/null")
            .current_dir(CHECKOUT);
        run(git.args(["-c", "user.name=test", "-c", "user.email=test@localhost"]).args(arguments.split(' ')))
    };
    git("--work-tree=. add --all");
    git("--work-tree=. commit --quiet --message=windlass");
    let url = format!("file://{}", repository.display());

    // Offline, cargo does not clone. This command clones, and fails before it would ask a registry.
    let clone = workshop.cargo(&format!("install --git {url} no-such-package")).output().unwrap();
    assert!(String::from_utf8_lossy(&clone.stderr).contains("could not find `no-such-package`"), "{clone:?}");
    workshop.add_dependencies(&format!("--git {url}"));
    workshop.check_program().await;
    assert!(run(&mut workshop.cargo("pkgid --offline windlass")).starts_with("git+file://"));
}

/// One test for both, because they share their builds.
#[tokio::test]
#[ignore = "compiles for minutes; `tests/run long` runs it"]
async fn the_program_of_the_readme_runs_from_the_package_and_from_a_git_url() {
    build_from_the_package().await;
    build_from_git().await;
}
