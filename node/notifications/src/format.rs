//! Encodes a message for each kind of receiver, within its size limit.
//!
//! Alerts quote names and the errors of users' programs. Chat services get them in a code block that the text cannot close,
//! and with mentions disabled.
//!
//! For ntfy, problems have the priority `high`.

use serde_json::{Value, json};
use shoal_model::io::notifications::MessageFormat;
use shoal_model::rfc3339::with_seconds;
use shoal_model::slot::truncate_middle;
use shoal_model::terminal::escape_line;

use crate::message::Message;

// The limits are applied to bytes, which are never fewer than characters.
/// Slack recommends at most 4,000 characters, and splits longer messages, which would end the code block.
const SLACK_BYTES: usize = 3_900;
/// Discord refuses more than 2,000 characters.
const DISCORD_BYTES: usize = 1_900;
/// ntfy turns more than 4,096 bytes into an attachment. Its limit for push messages includes the metadata.
const NTFY_BYTES: usize = 3_500;
/// Telegram refuses more than 4,096 characters, which it counts after it has parsed the markup.
const TELEGRAM_BYTES: usize = 4_000;
const JSON_TEXT_BYTES: usize = 4_000;
const JSON_ALERTS: usize = 100;
/// The limit for the title and for each line of the footer.
const SHORT_LINE_BYTES: usize = 200;
const ITEM_BYTES: usize = 700;
/// Reserved for the line that counts the omitted items.
const OMISSION_BYTES: usize = 50;
const DISCORD_SUPPRESS_EMBEDS: u32 = 1 << 2;

/// The variable parts of a POST request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Payload {
    /// The values are printable ASCII.
    pub headers: Vec<(&'static str, String)>,
    /// A parameter to add to the URL.
    pub query: Option<&'static str>,
    pub body: String,
}

impl Payload {
    fn json(body: &Value) -> Self {
        let headers = vec![("content-type", "application/json".to_owned())];
        Self { headers, query: None, body: body.to_string() }
    }
}

impl Message {
    pub fn encode(&self, format: MessageFormat) -> Payload {
        match format {
            MessageFormat::Json => Payload::json(&self.to_json()),
            MessageFormat::Slack => Payload::json(&json!({
                "text": self.code_block(SLACK_BYTES, escape_slack),
                "unfurl_links": false,
                "unfurl_media": false,
            })),
            MessageFormat::Discord => Payload {
                // Without it, Discord reports success before it has saved the message.
                query: Some("wait=true"),
                ..Payload::json(&json!({
                    "content": self.code_block(DISCORD_BYTES, escape_chat),
                    "allowed_mentions": { "parse": [] },
                    "flags": DISCORD_SUPPRESS_EMBEDS,
                }))
            },
            MessageFormat::Ntfy => Payload {
                headers: vec![
                    ("content-type", "text/plain; charset=utf-8".to_owned()),
                    ("x-title", escape_header(&self.title())),
                    ("x-priority", if self.has_alarm() { "high" } else { "default" }.to_owned()),
                ],
                query: None,
                body: self.body(NTFY_BYTES, escape_line),
            },
            // The chat is a part of the target's URL, so the sender adds it.
            MessageFormat::Telegram => Payload::json(&json!({
                "text": format!("<pre>{}</pre>", escape_html(&self.titled_body(TELEGRAM_BYTES, escape_line))),
                "parse_mode": "HTML",
                "link_preview_options": { "is_disabled": true },
            })),
        }
    }

    fn to_json(&self) -> Value {
        let alerts = self.items.iter().take(JSON_ALERTS).map(|item| {
            json!({
                "state": item.transition.name(),
                "kind": item.key.kind,
                "subject": item.key.subject,
                "instance": item.key.instance,
                "text": item.description(),
            })
        });
        json!({
            "id": self.id,
            "cluster": self.cluster.to_string(),
            "sender": self.sender,
            "time": with_seconds(self.time),
            "test": self.is_test,
            "title": self.title(),
            // Chat services would accept a key named `text`, and interpret it.
            "message": self.body(JSON_TEXT_BYTES, escape_line),
            "alerts": Vec::from_iter(alerts),
            "omitted": self.items.len().saturating_sub(JSON_ALERTS),
        })
    }

    fn code_block(&self, limit: usize, escape: fn(&str) -> String) -> String {
        format!("```\n{}\n```", self.titled_body(limit, escape))
    }

    fn titled_body(&self, limit: usize, escape: fn(&str) -> String) -> String {
        let title = truncate_middle(&escape(&self.title()), SHORT_LINE_BYTES);
        format!("{title}\n{}", self.body(limit - title.len(), escape))
    }

    /// Lists as many items as fit into `limit` bytes, and the footer.
    fn body(&self, limit: usize, escape: fn(&str) -> String) -> String {
        let footer =
            self.footer().into_iter().map(|line| truncate_middle(&escape(&line), SHORT_LINE_BYTES));
        let footer = Vec::from_iter(footer).join("\n");
        let mut body = String::new();
        for (index, item) in self.items.iter().enumerate() {
            let text = truncate_middle(&escape(&item.description()), ITEM_BYTES);
            let line = format!("[{}] {text}\n", item.transition.name());
            if body.len() + line.len() + OMISSION_BYTES + footer.len() > limit {
                body += &format!("and {} more: see shoal status\n", self.items.len() - index);
                break;
            }
            body += &line;
        }
        body + &footer
    }
}

/// The zero-width space defeats mentions even on compatible servers that look for them in code blocks.
fn escape_chat(text: &str) -> String {
    escape_line(text).replace('`', "'").replace('@', "@\u{200b}")
}

fn escape_slack(text: &str) -> String {
    escape_html(&escape_chat(text))
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// ntfy decodes RFC 2047 words in headers, which begin with `=?`.
fn escape_header(text: &str) -> String {
    let is_plain = |c: char| c == ' ' || c.is_ascii_graphic() && c != '?';
    text.chars().take(SHORT_LINE_BYTES).map(|c| if is_plain(c) { c } else { '_' }).collect()
}
