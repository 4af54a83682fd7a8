//! A node's socket proxies non-Swarm requests to the engine: containers, images, volumes, local networks, builds,
//! events, and the hijacked connections of attach, exec and BuildKit sessions. Every docker CLI on this machine runs
//! the same commands against both sockets of one host and must get the same results.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tests::conformance::clients::{Cli, docker_clis};
use tests::conformance::compare::{CommandOutput, differences};
use tests::conformance::normalise;
use tests::image::BUSYBOX;
use tests::{Engine, Testbed, run, secs, words};

/// Far longer than any of these commands takes.
const TIMEOUT: Duration = secs(90);

/// Command lines and their stdin. Later commands remove what earlier ones create. Where the network does not matter,
/// containers use the host's, with which they start faster.
const LINES: &[(&str, &str)] = &[
    ("version --format '{{.Server.Version}} {{.Server.APIVersion}} {{.Server.Os}}'", ""),
    ("run --rm -i --network host shoal/busybox:1 cat", "typed into it\nto the end\n"),
    ("run --rm --network host shoal/busybox:1 sh -c 'echo out; echo err >&2; exit 5'", ""),
    ("run -d --name one --label a=b -p 127.0.0.1:18099:80 shoal/busybox:1 sleep 1d", ""),
    ("run -d --name one shoal/busybox:1 true", ""),
    ("ps --filter label=a=b", ""),
    ("ps -a --no-trunc --filter name=one --format '{{json .}}'", ""),
    ("port one", ""),
    ("top one -o comm", ""),
    ("exec one sh -c 'echo in it; exit 7'", ""),
    (
        "exec -i one sh -c 'read first; echo \"got $first\"; cat; echo done >&2'",
        "line\nrest\nof it",
    ),
    ("exec -d one touch /made", ""),
    ("exec nobody true", ""),
    ("exec one nosuchprogram", ""),
    ("exec -e A=1 -w /tmp -u 7 one sh -c 'echo $A; pwd; id -u'", ""),
    ("cp big one:/tmp/big", ""),
    ("exec one sha256sum /tmp/big", ""),
    ("cp one:/tmp/big back", ""),
    ("cp here one:/tmp/folder", ""),
    ("exec one ls /tmp/folder", ""),
    ("cp one:/nothing back", ""),
    ("diff one", ""),
    ("rename one two", ""),
    ("update --memory 64m --memory-swap 64m two", ""),
    ("inspect --format '{{.Name}} {{.HostConfig.Memory}} {{.State.Status}}' two", ""),
    ("pause two", ""),
    ("inspect --format '{{.State.Status}}' two", ""),
    ("unpause two", ""),
    ("stats --no-stream --format '{{.Name}}' two", ""),
    ("commit -m because two shoal/committed:1", ""),
    ("history --format '{{.CreatedBy}} {{.Comment}}' shoal/committed:1", ""),
    ("restart -t 0 two", ""),
    ("kill two", ""),
    ("wait two", ""),
    ("rm two", ""),
    ("rm two", ""),
    (
        "create -i --name kept --network host shoal/busybox:1 sh -c 'read word; echo $word; exit 3'",
        "",
    ),
    ("start -ai kept", "said\n"),
    ("logs kept", ""),
    ("logs --tail 0 kept", ""),
    ("logs nobody", ""),
    ("rm -f kept", ""),
    ("run --rm shoal/nowhere:1 true", ""),
    ("images --format '{{.Repository}}:{{.Tag}}'", ""),
    ("images --filter reference=shoal/committed", ""),
    ("tag shoal/committed:1 shoal/tagged:2", ""),
    ("rmi shoal/committed:1", ""),
    ("save -o saved.tar shoal/tagged:2", ""),
    ("rmi shoal/tagged:2", ""),
    ("image inspect shoal/tagged:2", ""),
    ("load -i saved.tar", ""),
    ("image inspect --format '{{.RepoTags}} {{.Comment}}' shoal/tagged:2", ""),
    ("rmi -f shoal/tagged:2", ""),
    ("import -c 'CMD true' tree.tar shoal/imported:1", ""),
    ("image inspect --format '{{json .Config.Cmd}}' shoal/imported:1", ""),
    ("rmi shoal/imported:1", ""),
    ("volume create --label k=w keep", ""),
    ("volume ls --filter label=k=w", ""),
    ("volume inspect keep", ""),
    ("run --rm --network host -v keep:/data shoal/busybox:1 sh -c 'echo stays > /data/file'", ""),
    ("run --rm -v keep:/data:ro --network host shoal/busybox:1 cat /data/file", ""),
    ("volume rm keep nothing", ""),
    ("network create --subnet 172.29.7.0/24 --label k=w local", ""),
    ("network create local", ""),
    ("network ls --filter label=k=w", ""),
    ("network inspect --format '{{.Name}} {{.Scope}} {{.Driver}} {{json .IPAM.Config}}' local", ""),
    ("run --rm --network local --ip 172.29.7.9 shoal/busybox:1 hostname -i", ""),
    ("run -d --name on --network local shoal/busybox:1 sleep 1d", ""),
    ("network rm local", ""),
    ("network connect bridge on", ""),
    ("inspect --format '{{len .NetworkSettings.Networks}}' on", ""),
    ("network disconnect local on", ""),
    ("rm -f on", ""),
    ("network rm local nothing", ""),
    ("system df --format '{{.Type}}'", ""),
    ("container prune -f", ""),
    ("plugin ls", ""),
];

#[test]
fn non_swarm_requests_are_proxied_to_the_engine() -> Result<()> {
    let bed = Testbed::cluster(1)?;
    let mut with_buildkit = 0;
    for cli in docker_clis()? {
        let mut both = Vec::new();
        for (name, socket) in [("engine", bed.host(0).engine()), ("shoal", bed.host(0).shoal_api())]
        {
            let client = Client::new(&bed, cli.clone(), &socket)?;
            both.push(client.run_all().with_context(|| format!("{} via {name}", cli.version))?);
        }
        let [engine, shoal] = both.as_slice() else { bail!("expected two transcripts") };
        ensure!(engine.len() > LINES.len(), "the transcript is too short");
        with_buildkit += usize::from(shoal.iter().any(|item| item.command == BUILDKIT_BUILD));
        let different = differences(engine, shoal);
        let shown: Vec<String> = different
            .iter()
            .map(|item| format!("{} | {:?}: {}", item.command, item.side, item.line))
            .collect();
        ensure!(shown.is_empty(), "{} (`Swarm` means the engine): {shown:#?}", cli.version);
    }
    ensure!(with_buildkit > 0, "no docker CLI on PATH has BuildKit; Debian's 20.10 does");
    bed.done()
}

/// One docker CLI connected to one socket.
struct Client {
    cli: Cli,
    url: String,
    directory: PathBuf,
}

impl Client {
    fn new(bed: &Testbed, cli: Cli, socket: &Engine) -> Result<Client> {
        let directory = bed.directory().join("passthrough");
        if directory.exists() {
            fs::remove_dir_all(&directory)?;
        }
        fs::create_dir_all(directory.join("config"))?;
        fs::create_dir_all(directory.join("here"))?;
        // Larger than any buffer along the path.
        let big = Vec::from_iter(0..=250_u8).repeat(50_000);
        fs::write(directory.join("big"), big)?;
        fs::write(directory.join("here/small"), "small")?;
        let (from, to) = (directory.join("here"), directory.join("tree.tar"));
        run::tool(["tar", "-C", &from.to_string_lossy(), "-cf", &to.to_string_lossy(), "small"])?;
        Ok(Client { cli, url: socket.url(), directory })
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.cli.path);
        command.env_clear().envs(run::inherited_environment());
        command.env("DOCKER_CONFIG", self.directory.join("config"));
        command.current_dir(&self.directory).args(["-H", &self.url]).args(args);
        command
    }

    /// Runs a command line and returns its exit code and output.
    fn run_line(&self, line: &str, input: &str) -> Result<CommandOutput> {
        let args = shell_words::split(line).with_context(|| format!("unclosed quotes: {line}"))?;
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        self.capture(line, &mut self.command(&args), input)
    }

    fn capture(&self, name: &str, command: &mut Command, input: &str) -> Result<CommandOutput> {
        let output = run::run(command, input.as_bytes(), TIMEOUT)?;
        let mut lines = vec![format!("exit {:?}", output.status.code())];
        lines.extend(normalise::output(&output.stdout));
        let text = normalise::output(&output.stderr);
        lines.extend(text.into_iter().map(|line| format!("stderr: {line}")));
        Ok(CommandOutput { section: self.cli.version.clone(), command: name.to_owned(), lines })
    }

    fn succeed(&self, line: &str) -> Result<String> {
        let args = shell_words::split(line).with_context(|| format!("unclosed quotes: {line}"))?;
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        run::succeed(&mut self.command(&args), b"", TIMEOUT)
    }

    fn run_all(&self) -> Result<Vec<CommandOutput>> {
        let mut outputs = LINES
            .iter()
            .map(|(line, input)| self.run_line(line, input).with_context(|| (*line).to_owned()))
            .collect::<Result<Vec<_>>>()?;
        ensure!(
            fs::read(self.directory.join("back"))? == fs::read(self.directory.join("big"))?,
            "a file changed in a `docker cp` round trip"
        );
        let entry = |name: &str, lines: Vec<String>| CommandOutput {
            section: self.cli.version.clone(),
            command: name.to_owned(),
            lines,
        };
        outputs.push(entry("logs -f", self.logs_are_followed()?));
        outputs.push(entry("attach", self.attached()?));
        outputs.push(entry("events", self.events()?));
        outputs.push(self.with_a_terminal()?);
        outputs.extend(self.through_pipes()?);
        outputs.extend(self.run_builds()?);
        Ok(outputs)
    }

    /// Log lines are streamed as they are written, not when the container exits.
    fn logs_are_followed(&self) -> Result<Vec<String>> {
        let script = "echo first; until test -e /go; do sleep 0.1; done; echo last";
        self.succeed(&format!("run -d --name talks --network host {BUSYBOX} sh -c '{script}'"))?;
        let mut follow = Streamed::start(self.command(&["logs", "-f", "talks"]))?;
        let mut lines = vec![follow.line()?];
        // The container may exit, and kill the command, before the command has exited itself.
        self.succeed("exec -d talks touch /go")?;
        lines.extend(follow.rest()?);
        ensure!(lines == ["first", "last"], "{lines:?}");
        self.succeed("rm -f talks")?;
        Ok(lines)
    }

    /// Input reaches the running process, and closing the client's stdin closes the process's.
    fn attached(&self) -> Result<Vec<String>> {
        let script = "while read word; do echo \"heard $word\"; done; echo over";
        self.succeed(&format!("create -i --name hears --network host {BUSYBOX} sh -c '{script}'"))?;
        self.succeed("start hears")?;
        let mut attach = Streamed::start(self.command(&["attach", "hears"]))?;
        let mut lines = Vec::new();
        for word in ["one", "two"] {
            attach.send_line(word)?;
            lines.push(attach.line()?);
        }
        attach.close_input();
        lines.extend(attach.rest()?);
        ensure!(lines == ["heard one", "heard two", "over"], "{lines:?}");
        self.succeed("rm -f hears")?;
        Ok(lines)
    }

    /// Events are streamed live, and a later query returns the same events.
    fn events(&self) -> Result<Vec<String>> {
        let since = self.succeed("info --format '{{.SystemTime}}'")?;
        let format = "{{.Type}} {{.Action}} {{.Actor.Attributes.name}}";
        let filters = ["--filter", "type=container", "--filter", "container=told"];
        let since = since.trim();
        let args = [&["events", "--since", since, "--format", format][..], &filters].concat();
        let mut events = Streamed::start(self.command(&args))?;
        self.succeed(&format!("create --name told --network host {BUSYBOX} true"))?;
        self.succeed("start -a told")?;
        self.succeed("rm told")?;
        let mut live = Vec::new();
        while live.last().is_none_or(|line: &String| !line.contains("destroy")) {
            live.push(events.line()?);
        }
        drop(events);
        let until = self.succeed("info --format '{{.SystemTime}}'")?;
        let until = until.trim();
        let again = self.succeed(&format!(
            "events --since {since} --until {until} --format '{format}' --filter container=told"
        ))?;
        let again: Vec<String> =
            again.lines().filter(|l| l.starts_with("container ")).map(str::to_owned).collect();
        ensure!(again == live, "{again:?} later, {live:?} live");
        ensure!(live.iter().any(|line| line == "container start told"), "{live:?}");
        Ok(live)
    }

    /// Runs `exec -it`, which needs a terminal. `script` provides one.
    fn with_a_terminal(&self) -> Result<CommandOutput> {
        self.succeed(&format!("run -d --name screen --network host {BUSYBOX} sleep 1d"))?;
        let inner = "exec -it screen sh -c 'test -t 0 && test -t 1 && read word && echo \"seen $word\"; exit 4'";
        let line = format!("{} -H {} {inner}", self.cli.path.display(), self.url);
        let mut command = Command::new("script");
        command.env_clear().envs(run::inherited_environment());
        command.env("DOCKER_CONFIG", self.directory.join("config")).env("TERM", "xterm");
        command.args(["-q", "-e", "-c", &line, "/dev/null"]);
        let mut output = self.capture("exec -it", &mut command, "typed\n")?;
        // The input may be echoed once or twice, depending on timing.
        output.lines.retain(|line| line.starts_with("exit") || line.contains("seen"));
        ensure!(
            output.lines.iter().any(|line| line.contains("seen typed"))
                && output.lines[0] == "exit Some(4)",
            "{output:?}"
        );
        self.succeed("rm -f screen")?;
        Ok(output)
    }

    /// Archives on standard input and output: save, load, export, cp.
    fn through_pipes(&self) -> Result<Vec<CommandOutput>> {
        let pipe = |line: &str| {
            let line =
                line.replace("docker", &format!("{} -H {}", self.cli.path.display(), self.url));
            let mut command = Command::new("sh");
            command.env_clear().envs(run::inherited_environment());
            command.env("DOCKER_CONFIG", self.directory.join("config"));
            command.current_dir(&self.directory).args(["-c", &line]);
            command
        };
        let lines = [
            "docker tag shoal/busybox:1 shoal/piped:1",
            "docker save shoal/piped:1 | tar -tf - | grep -c layer.tar",
            "docker save shoal/piped:1 > piped.tar && docker rmi shoal/piped:1 && docker load < piped.tar",
            "docker rmi shoal/piped:1",
            "docker create --name archive shoal/busybox:1 true >/dev/null",
            "tar -C here -cf - small | docker cp - archive:/tmp",
            "docker cp archive:/tmp/small - | tar -xOf -",
            "docker export archive | tar -tf - | grep '^tmp/'",
            "docker rm archive",
        ];
        let outputs: Vec<CommandOutput> = lines
            .iter()
            .map(|line| self.capture(line, &mut pipe(line), ""))
            .collect::<Result<_>>()?;
        let bad = outputs.iter().find(|item| item.lines[0] != "exit Some(0)");
        ensure!(bad.is_none(), "{bad:?}");
        Ok(outputs)
    }

    /// Builds with a secret from a client-side file, which the builder requests over the client's session. Both
    /// connections are hijacked and carry data in both directions.
    fn build_with_secret(&self) -> Result<CommandOutput> {
        let dir = self.directory.join("kit");
        fs::create_dir_all(&dir)?;
        let dockerfile = format!(
            "FROM {BUSYBOX} AS made\nRUN --mount=type=secret,id=word sha256sum < /run/secrets/word > /sum\n\
             FROM scratch\nCOPY --from=made /sum /sum\n"
        );
        fs::write(dir.join("Dockerfile"), dockerfile)?;
        fs::write(dir.join("word"), "sesame")?;
        let args = ["build", "--no-cache", "--secret", "id=word,src=kit/word", "-o", "out", "kit"];
        let mut command = self.command(&args);
        command.env("DOCKER_BUILDKIT", "1").env("BUILDKIT_PROGRESS", "plain");
        let mut built = self.capture(BUILDKIT_BUILD, &mut command, "")?;
        ensure!(built.lines[0] == "exit Some(0)", "{built:#?}");
        // The build output also came back over the session.
        built.lines = vec![fs::read_to_string(self.directory.join("out/sum"))?];
        fs::remove_dir_all(self.directory.join("out"))?;
        let sum = "d0c04f4b1951e4aeaaec8223ed2039e542f3aae805a6fa7f6d794e5afff5d272";
        ensure!(built.lines[0].starts_with(sum), "not the hash of the secret: {built:?}");
        Ok(built)
    }

    /// Builds with the legacy builder, and with BuildKit if the CLI has it.
    fn run_builds(&self) -> Result<Vec<CommandOutput>> {
        let dir = self.directory.join("build");
        fs::create_dir_all(&dir)?;
        let dockerfile = format!(
            "FROM {BUSYBOX}\nARG WHO=nobody\nCOPY big small /srv/\nRUN cat /srv/small > /srv/made && echo $WHO >> /srv/made\n\
             CMD [\"cat\", \"/srv/made\"]\n"
        );
        fs::write(dir.join("Dockerfile"), dockerfile)?;
        for (from, to) in [("big", "big"), ("here/small", "small")] {
            fs::copy(self.directory.join(from), dir.join(to))?;
        }
        let mut all = Vec::new();
        for buildkit in ["0", "1"] {
            let args = words(
                "build --network host --no-cache --build-arg WHO=somebody -t shoal/built:1 build",
                &[],
            );
            let mut command = self.command(&args);
            command.env("DOCKER_BUILDKIT", buildkit).env("BUILDKIT_PROGRESS", "plain");
            let mut built = self.capture(&format!("build {buildkit}"), &mut command, "")?;
            if lacks_buildkit(&built) {
                all.push(built);
                continue;
            }
            ensure!(built.lines[0] == "exit Some(0)", "DOCKER_BUILDKIT={buildkit}: {built:#?}");
            // BuildKit's progress output depends on timing.
            built.lines.truncate(1);
            all.push(built);
            if buildkit == "1" {
                all.push(self.build_with_secret()?);
            }
            let made = self.run_line("run --rm --network host shoal/built:1", "")?;
            ensure!(made.lines.contains(&"smallsomebody".to_owned()), "{made:?}");
            all.push(made);
            self.succeed("rmi shoal/built:1")?;
        }
        let bad = dir.join("Dockerfile");
        fs::write(bad, format!("FROM {BUSYBOX}\nRUN exit 9\n"))?;
        let mut command = self.command(&["build", "--no-cache", "--force-rm", "build"]);
        all.push(self.capture("a build that fails", command.env("DOCKER_BUILDKIT", "0"), "")?);
        Ok(all)
    }
}

/// Transcript name of the build that requires BuildKit.
const BUILDKIT_BUILD: &str = "build with a secret";

/// Newer CLIs have BuildKit in a plugin, which may not be installed.
fn lacks_buildkit(built: &CommandOutput) -> bool {
    built.lines.iter().any(|line| line.contains("buildx component is missing"))
}

/// A background command, killed on drop.
struct Streamed {
    child: Child,
    /// Its stdout, line by line.
    lines: mpsc::Receiver<String>,
}

impl Streamed {
    fn start(mut command: Command) -> Result<Streamed> {
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        let mut child = command.spawn()?;
        let output = BufReader::new(child.stdout.take().context("no output")?);
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                // The receiver may have been dropped.
                let _ = sender.send(line);
            }
        });
        Ok(Streamed { child, lines })
    }

    fn send_line(&mut self, word: &str) -> Result<()> {
        let input = self.child.stdin.as_mut().context("stdin is closed")?;
        writeln!(input, "{word}").context("cannot write to stdin")
    }

    fn close_input(&mut self) {
        self.child.stdin = None;
    }

    fn line(&mut self) -> Result<String> {
        self.lines.recv_timeout(TIMEOUT).context("no output")
    }

    fn rest(&mut self) -> Result<Vec<String>> {
        let mut rest = Vec::new();
        loop {
            match self.lines.recv_timeout(TIMEOUT) {
                Ok(line) => rest.push(line),
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    bail!("the command did not exit after {rest:?}")
                }
            }
        }
        let status = self.child.wait()?;
        ensure!(status.success(), "the command exited with {status}");
        Ok(rest)
    }
}

impl Drop for Streamed {
    fn drop(&mut self) {
        // The process has already exited, unless it streams indefinitely.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
