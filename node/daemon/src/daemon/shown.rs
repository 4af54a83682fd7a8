//! What is shown of this node besides the core's own views: above all what an operator should look at.
//!
//! Trouble that lasts is shown for as long as it does: whoever notices it says when it is over. What happened once is shown for
//! a while. Conflicts have a list of their own.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;

use membership::member::Profile;
use membership::time::{Millis, Wall};
use node::io::Notice;

use crate::api::backend::HoldingBack;
use crate::settings::Settings;

/// What happened once is shown for so long ...
const SHOWN_FOR: Millis = Millis(15 * 60 * 1000);
/// ... and no more of it than this, the newest.
const WARNINGS: usize = 50;

#[derive(Debug)]
pub(crate) struct Shown {
    pub(super) settings: Settings,
    pub(super) profile: Profile,
    pub(super) holding_back: Option<HoldingBack>,
    pub(super) trouble: Trouble,
    /// The engine's data directory, once it is known.
    pub(super) engine_root: Option<PathBuf>,
}

impl Shown {
    pub(crate) fn new(settings: &Settings, profile: &Profile) -> Self {
        let mut trouble = Trouble::default();
        trouble.lasting.insert("the token".to_owned(), settings.token_warnings.clone());
        Self {
            settings: settings.clone(),
            profile: profile.clone(),
            holding_back: None,
            trouble,
            engine_root: None,
        }
    }

    pub(crate) fn take(&mut self, notice: &Notice, wall: Wall) {
        if let Notice::HoldingBack { on, reason, at_most } = notice {
            self.holding_back =
                on.then(|| HoldingBack { reason: reason.clone(), at_most: *at_most, since: wall });
        }
        self.trouble.take(notice, wall);
    }
}

/// What an operator should look at.
#[derive(Debug, Default)]
pub(super) struct Trouble {
    /// What happened, with the time at which each was said last, the latest last.
    happened: VecDeque<(Wall, String)>,
    /// What is wrong now, by what it is about.
    lasting: BTreeMap<String, Vec<String>>,
}

impl Trouble {
    fn take(&mut self, notice: &Notice, wall: Wall) {
        match notice {
            Notice::Warning { text } => {
                self.happened.retain(|(_, known)| known != text);
                self.happened.push_back((wall, text.clone()));
                while self.happened.len() > WARNINGS {
                    self.happened.pop_front();
                }
            }
            Notice::Trouble { about, texts } if texts.is_empty() => {
                self.lasting.remove(about);
            }
            Notice::Trouble { about, texts } => {
                self.lasting.insert(about.clone(), texts.clone());
            }
            _ => {}
        }
    }

    pub(super) fn lasting(&self) -> impl Iterator<Item = String> + '_ {
        self.lasting.values().flatten().cloned()
    }

    pub(super) fn at(&self, wall: Wall) -> impl Iterator<Item = String> + '_ {
        let lately = move |at: Wall| wall.since(at) < SHOWN_FOR;
        let happened = self.happened.iter().filter(move |(at, _)| lately(*at));
        self.lasting().chain(happened.map(|(_, text)| text.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trouble_is_shown_while_it_lasts_and_what_happened_once_for_a_while() {
        let mut shown = Trouble::default();
        let trouble = |texts: &[&str]| Notice::Trouble {
            about: "networks".to_owned(),
            texts: texts.iter().map(|text| (*text).to_owned()).collect(),
        };
        let look = |shown: &Trouble, at| shown.at(Wall(at)).collect::<Vec<_>>();
        shown.take(&trouble(&["a cannot be taken down", "b"]), Wall(0));
        for at in [0, 5] {
            shown.take(&Notice::Warning { text: "once".to_owned() }, Wall(at));
        }
        shown.take(&Notice::Conflict { text: "has a list of its own".to_owned() }, Wall(0));
        assert_eq!(look(&shown, 10), ["a cannot be taken down", "b", "once"]);
        shown.take(&trouble(&["b"]), Wall(0));
        assert_eq!(look(&shown, SHOWN_FOR.0 + 5), ["b"]);
        shown.take(&trouble(&[]), Wall(0));
        assert!(look(&shown, SHOWN_FOR.0 + 5).is_empty());
    }
}
