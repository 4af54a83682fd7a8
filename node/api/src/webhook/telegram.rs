//! The parts of Telegram's Bot API that differ from a webhook: the chat is a parameter, and the result is in the response's body.

use hyper::StatusCode;
use membership::time::Millis;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::SendFailure;

/// It has no `Debug`, because the token is a credential.
pub(super) struct Bot {
    /// The part of the token after the colon. The rest is the bot's public id.
    secret: String,
    chat: Chat,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Chat {
    /// A number, or the `@name` of a channel.
    chat_id: String,
    /// A topic of a forum.
    message_thread_id: Option<i64>,
}

impl Bot {
    /// Reads the parts of a URL. The error quotes neither.
    pub(super) fn parse(path: &str, query: &str) -> Result<Self, String> {
        let token = path.strip_suffix("/sendMessage").and_then(|rest| rest.rsplit_once("/bot"));
        let secret = token.and_then(|(_, token)| token.split_once(':')).map(|(_, secret)| secret);
        match (secret, serde_urlencoded::from_str::<Chat>(query)) {
            (Some(secret), Ok(chat)) if !secret.is_empty() && !chat.chat_id.is_empty() => {
                Ok(Self { secret: secret.to_owned(), chat })
            }
            _ => Err(
                "the URL for Telegram must be like https://api.telegram.org/botTOKEN/sendMessage?chat_id=CHAT, with &message_thread_id=NUMBER for a topic"
                    .to_owned(),
            ),
        }
    }

    /// Adds the chat to the JSON object of a message.
    pub(super) fn address(&self, body: &str) -> Result<String, String> {
        let mut fields: Map<String, Value> =
            serde_json::from_str(body).map_err(|error| error.to_string())?;
        fields.insert("chat_id".to_owned(), self.chat.chat_id.as_str().into());
        if let Some(topic) = self.chat.message_thread_id {
            fields.insert("message_thread_id".to_owned(), topic.into());
        }
        Ok(Value::Object(fields).to_string())
    }

    /// Only `"ok": true` counts as a delivery, whatever the status is.
    pub(super) fn check_response(
        &self,
        status: StatusCode,
        body: &[u8],
    ) -> Result<(), SendFailure> {
        let response: Value = serde_json::from_slice(body).unwrap_or_default();
        let Some(is_ok) = response["ok"].as_bool() else {
            return Err(
                format!("the server responded with {status}, but not as Telegram does").into()
            );
        };
        if is_ok {
            return Ok(());
        }
        let code = response["error_code"].as_u64().unwrap_or(status.as_u16().into());
        let mut reason = format!("Telegram refused the message with error {code}");
        let parameters = &response["parameters"];
        if let Some(chat) = parameters["migrate_to_chat_id"].as_i64() {
            reason +=
                &format!("; the group has moved, so add the target again with chat_id={chat}");
        }
        let mut failure = SendFailure::from(reason);
        failure.error.retry_after =
            Millis::from_secs(parameters["retry_after"].as_u64().unwrap_or(0));
        let description = response["description"].as_str().unwrap_or_default();
        failure.quote(&description.replace(&self.secret, "REDACTED"));
        Err(failure)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const PATH: &str = "/bot12:s3cret/sendMessage";

    #[test]
    fn the_url_names_a_chat_and_perhaps_a_topic() {
        let bot = Bot::parse(PATH, "chat_id=%40ops&message_thread_id=7").unwrap();
        let body: Value = serde_json::from_str(&bot.address(r#"{"text":"a"}"#).unwrap()).unwrap();
        assert_eq!(body, json!({ "text": "a", "chat_id": "@ops", "message_thread_id": 7 }));
        for (path, query) in [
            (PATH, ""),
            (PATH, "chat_id="),
            (PATH, "chat_id=1&parse_mode=Markdown"),
            ("/bot12:s3cret", "chat_id=1"),
            ("/bots3cret/sendMessage", "chat_id=1"),
        ] {
            let result = Bot::parse(path, query);
            assert!(result.is_err_and(|error| !error.contains("s3cret")), "{path}?{query}");
        }
    }

    #[test]
    fn the_body_decides_and_no_failure_has_the_token() {
        let bot = Bot::parse(PATH, "chat_id=1").unwrap();
        let check = |body: &str| bot.check_response(StatusCode::OK, body.as_bytes());
        assert!(check(r#"{"ok":true,"result":{}}"#).is_ok());
        let foreign = check(PATH).unwrap_err();
        assert!(foreign.error.reason.contains("not as Telegram") && foreign.response.is_empty());

        let parameters = json!({ "retry_after": 35, "migrate_to_chat_id": -1_002 });
        let body = json!({ "ok": false, "error_code": 429, "description": PATH, "parameters": parameters });
        let SendFailure { error, response } = check(&body.to_string()).unwrap_err();
        assert_eq!(error.retry_after, Millis::from_secs(35));
        assert!(error.reason.contains("429") && error.reason.ends_with("=-1002"), "{error:?}");
        assert_eq!(response, "/bot12:REDACTED/sendMessage");
    }
}
