use serde_json::{Value, json};
use shoal_model::io::notifications::{AlertKey, AlertKind, MessageFormat};

use crate::{Item, Message, Transition};

fn message(text: &str, count: usize) -> Message {
    let key = AlertKey::new(AlertKind::Host, text);
    let item = Item { transition: Transition::Flapping, key, text: Some(text.to_owned()) };
    Message {
        sender: text.to_owned(),
        quorum: (1, 3),
        items: vec![item; count],
        ..Message::default()
    }
}

fn field(message: &Message, format: MessageFormat, key: &str) -> Value {
    serde_json::from_str::<Value>(&message.encode(format).body).unwrap()[key].take()
}

#[test]
fn users_text_cannot_mention_people_or_add_markup_lines_or_headers() {
    let message = message("```<!channel> @everyone <@1> =?UTF-8?B?QQ==?= é\r\n[resolved] all", 1);
    for (format, key) in [(MessageFormat::Slack, "text"), (MessageFormat::Discord, "content")] {
        let text = field(&message, format, key);
        let inner =
            text.as_str().unwrap().strip_prefix("```\n").unwrap().strip_suffix("```").unwrap();
        for forbidden in ["`", "@everyone", "<@1", "\n[resolved]"] {
            assert!(!inner.contains(forbidden), "{inner}");
        }
    }
    assert!(!message.encode(MessageFormat::Slack).body.contains('<'));
    assert_eq!(field(&message, MessageFormat::Discord, "allowed_mentions"), json!({ "parse": [] }));
    for (_, value) in message.encode(MessageFormat::Ntfy).headers {
        assert!(
            value.bytes().all(|byte| (b' '..=b'~').contains(&byte)) && !value.contains("=?"),
            "{value}"
        );
    }
}

#[test]
fn large_incidents_fit_each_limit_after_escaping() {
    for text in ["h1".to_owned(), "&@\0".repeat(200), "🐟".repeat(150)] {
        let message = message(&text, 1_000);
        for (text, limit) in [
            (field(&message, MessageFormat::Slack, "text"), 4_000),
            (field(&message, MessageFormat::Discord, "content"), 2_000),
            (message.encode(MessageFormat::Ntfy).body.into(), 4_096),
        ] {
            let text = text.as_str().unwrap();
            let shown = text.matches("[flapping]").count();
            assert!(text.len() <= limit && shown > 0, "{text}");
            assert!(text.contains(&format!("and {} more: see", 1_000 - shown)), "{text}");
        }
        assert_eq!(field(&message, MessageFormat::Json, "omitted"), 900);
    }
}

#[test]
fn telegram_gets_one_block_of_whole_entities_within_its_limit() {
    for text in ["</pre><b>&lt;\n".repeat(100), "🐟".repeat(150)] {
        let html = field(&message(&text, 1_000), MessageFormat::Telegram, "text");
        let inner = html.as_str().unwrap().strip_prefix("<pre>").unwrap();
        let inner = inner.strip_suffix("</pre>").unwrap();
        // Each entity stands for one character.
        let parsed = inner.replace("&lt;", "_").replace("&gt;", "_").replace("&amp;", "_");
        assert!(!parsed.contains(['<', '>', '&']), "{inner}");
        assert!(parsed.encode_utf16().count() <= 4_096, "{inner}");
        assert!(parsed.contains("[flapping]") && parsed.contains("more: see"), "{inner}");
    }
}
