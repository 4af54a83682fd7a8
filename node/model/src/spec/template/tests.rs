use super::*;
use proptest::prelude::*;
use serde_json::json;

fn context() -> Value {
    json!({
        "Service": {"ID": "s1", "Name": "web", "Labels": {"tier": "front", "com.example/x": "dotted"}},
        "Node": {"ID": "n1", "Hostname": "alpha", "Platform": {"OS": "linux", "Architecture": "x86_64"}},
        "Task": {"ID": "t1", "Name": "web.3.t1", "Slot": "3"},
    })
}

fn of(text: &str) -> String {
    expand(text, &context()).unwrap_or_else(|e| panic!("{text}: {e}"))
}

struct Files;
impl Lookup for Files {
    fn env(&self, name: &str) -> String {
        if name == "A" { "one".to_owned() } else { String::new() }
    }
    fn config(&self, target: &str) -> Option<Vec<u8>> {
        (target == "site.conf").then(|| b"listen 80".to_vec())
    }
    fn secret(&self, target: &str) -> Option<Vec<u8>> {
        (target == "key").then(|| vec![0xff, 0])
    }
}

#[test]
fn expands_the_placeholders_documented_by_swarm() {
    for (text, expected) in [
        ("plain", "plain"),
        ("{{.Service.ID}}/{{.Service.Name}}", "s1/web"),
        ("{{ .Service.Labels.tier }}", "front"),
        ("{{index .Service.Labels \"com.example/x\"}}", "dotted"),
        ("{{index .Service.Labels `missing`}}", ""),
        ("{{.Node.ID}}-{{.Node.Hostname}}-{{.Node.Platform.OS}}", "n1-alpha-linux"),
        ("{{.Node.Platform.Architecture}}", "x86_64"),
        ("{{.Task.ID}} {{.Task.Name}} {{.Task.Slot}}", "t1 web.3.t1 3"),
        ("a {{- .Task.Slot -}} b", "a3b"),
        ("x{{/* said nothing */}}y", "xy"),
        ("{{if eq .Task.Slot \"3\"}}third{{else}}other{{end}}", "third"),
        ("{{if .Service.Labels}}l{{else if true}}n{{end}}", "l"),
        ("{{if eq .Task.Slot \"1\" \"2\"}}a{{else if not false}}b{{else}}c{{end}}", "b"),
        ("{{printf \"%s-%s%%\" .Service.Name .Task.Slot}}", "web-3%"),
        ("{{.Task.Slot | printf \"slot %s\"}}", "slot 3"),
        ("{{print \"a}}b\" (index .Service.Labels \"tier\")}}", "a}}bfront"),
        ("{{(index .Service.Labels \"tier\")}}", "front"),
        ("}} {", "}} {"),
    ] {
        assert_eq!(of(text), expected, "{text}");
    }
}

/// The expected values are the output of Go 1.27's `text/template`.
#[test]
fn loops_variables_and_functions_match_go() {
    for (text, expected) in [
        (r#"{{join "-" .Service.Name .Task.Slot "x"}}"#, "web-3-x"),
        ("{{.Service.Labels}} {{len .Service.Labels}}", "map[com.example/x:dotted tier:front] 2"),
        (
            "{{range $k, $v := .Service.Labels}}{{$k}}={{$v}},{{end}}",
            "com.example/x=dotted,tier=front,",
        ),
        ("{{range .Service.Labels}}{{.}}@{{$.Node.ID}} {{end}}", "dotted@n1 front@n1 "),
        ("{{range $n := 5}}{{if eq $n 1}}{{continue}}{{end}}{{$n}}{{end}}", "0234"),
        ("{{range 5}}{{with eq . 2}}{{break}}{{end}}{{.}}{{end}}", "01"),
        ("{{range 0}}a{{else}}b{{end}}", "b"),
        ("{{with .Node.Platform}}{{.OS}}{{end}}", "linux"),
        (r#"{{with ""}}a{{else with $t := .Task}}{{$t.ID}}{{.Slot}}{{end}}"#, "t13"),
        ("{{$x := 1}}{{if true}}{{$x = 2}}{{$x := 3}}{{end}}{{$x}}", "2"),
        (r#"{{$x:="a=b"}}{{$x | printf "c=%s"}}"#, "c=a=b"),
        (r#"{{template "a" .Task}}{{define "a"}}{{.ID}}{{$.Slot}}{{end}}"#, "t13"),
        (r#"{{block "a" .Node.ID}}<{{.}}>{{end}}{{template "a" 1}}"#, "<n1><1>"),
        ("{{or .Task.ID .Service.Labels.none}} {{and 1 0 2}}", "t1 0"),
        (r#"{{lt 1 2}} {{le "b" "a"}} {{gt 2 2}} {{ge .Task.Slot "3"}}"#, "true false false true"),
        (r#"{{slice .Task.Name 0 3}} {{slice .Task.Name 4}} {{index "a" 0}}"#, "web 3.t1 97"),
        (r#"{{print 1 2 "a" 3 true}}{{println "a" "b"}}"#, "1 2a3 truea b\n"),
        (r#"{{printf "%03s|%-4s|%4.2s|%04d" .Task.Slot "é" "äöü" -7}}"#, "003|é   |  äö|-007"),
        (
            r#"{{printf "%q %x %X %t" "a\"\n\x01é" "hi" 255 true}}"#,
            "\"a\\\"\\n\\x01é\" 6869 FF true",
        ),
        (
            r#"{{html "<a&'\">"}} {{js "a='<\n"}} {{urlquery "a b/ü~"}}"#,
            "&lt;a&amp;&#39;&#34;&gt; a\\u003D\\'\\u003C\\u000A a+b%2F%C3%BC~",
        ),
        (r#"{{"\u00e9\101\x41\t"}}"#, "éAA\t"),
        (r#"a {{- /* 5" and }} */ -}} b"#, "ab"),
    ] {
        assert_eq!(of(text), expected, "{text}");
    }
}

#[test]
fn expansion_errors_are_reported() {
    for (text, expected) in [
        ("{{.Task.Slto}}", "no 'Slto': .Task has ID, Name, Slot"),
        ("{{.Nothing}}", "no 'Nothing'"),
        ("{{.Service.Labels.none}}", "no 'none'"),
        ("{{.Service}}", "it has the fields ID, Name, Labels"),
        ("{{.Task.Slot", "does not end"),
        ("{{}}", "pipeline is empty"),
        ("{{range .Task.ID}}{{end}}", "a map or a number"),
        ("{{if true}}{{$x := 1}}{{end}}{{$x}}", "no variable $x"),
        ("{{$x := 1}}{{block `a` .}}{{$x}}{{end}}", "no variable $x"),
        ("{{break}}", "outside of any range"),
        ("{{template `a`}}", "no template 'a'"),
        ("{{lt .Task.Slot 4}}", ".Task.Slot is a string"),
        ("{{slice .Task.ID 1 9}}", "out of range"),
        ("{{range 1000000000}}{{end}}", "steps"),
        ("{{$x := `a`}}{{range 99}}{{$x = print $x $x}}{{end}}", "MiB of text"),
        ("{{block `a` .}}{{template `a` .}}{{end}}", "call each other"),
        ("{{printf `%99999999d` 1}}", "widths up to"),
        ("{{if true}}", "no {{end}}"),
        ("{{end}}", "outside of any"),
        ("{{upper .Task.ID}}", "no function 'upper'"),
        ("{{env \"A\"}}", "configs and secrets"),
        ("{{index .Service.Labels.tier \"x\"}}", "index takes a map"),
        ("{{.Service.Labels.a-b}}", "index .Service.Labels"),
        ("{{\"a}}", "does not end"),
        ("{{(.Task.ID}}", "parenthesis is missing"),
        ("{{.Task.ID)}}", "too many"),
    ] {
        let error = expand(text, &context()).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn contents_see_the_tasks_environment_and_files() {
    let of = |text: &str| expand_content(text.as_bytes(), &context(), &Files);
    assert_eq!(of("{{env \"A\"}},{{env \"B\"}}").unwrap(), b"one,");
    assert_eq!(of("{{config \"site.conf\"}}").unwrap(), b"listen 80");
    assert_eq!(of("<{{secret \"key\"}}>").unwrap(), [b'<', 0xff, 0, b'>']);
    assert!(of("{{secret \"other\"}}").unwrap_err().to_string().contains("other not found"));
    assert!(check_content(b"{{ok}}").is_ok() && check_content(b"{{\xff}}").is_err());
    let latin = expand_content(b"caf\xe9 {{- /* f\xfcr */}}={{env `A`}}\xa0", &context(), &Files);
    assert_eq!(latin.unwrap(), b"caf\xe9=one\xa0");
}

#[test]
fn integer_literals_match_go() {
    let text =
        "{{0}} {{-0x1F}} {{0644}} {{0o17}} {{0b11}} {{1_000}} {{printf `%04o %b %c` 420 5 65}}";
    assert_eq!(expand(text, &context()).unwrap(), "0 -31 420 15 3 1000 0644 101 A");
    for invalid in ["{{09}}", "{{0x}}", "{{0-1}}", "{{-}}", "{{1.5}}"] {
        assert!(expand(invalid, &context()).is_err(), "{invalid}");
    }
}

proptest! {
    #[test]
    fn no_text_panics(text in "([{}()|.\"`a-z -]|\\{\\{|\\}\\}|\\{\\{if |\\{\\{end\\}\\}){0,40}") {
        let _ = expand(&text, &context());
    }
}

#[test]
fn nesting_is_bounded() {
    for deep in ["{{if true}}".repeat(10_000), format!("{{{{{}", "(".repeat(10_000))] {
        assert!(expand(&(deep + "}}"), &context()).is_err());
    }
}
