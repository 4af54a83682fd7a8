//! Decides where the volume of a directory gets its data. This module does no IO.

use shoal_compose::Directory;
use shoal_model::stack_record::Decided;

use super::content::Content;

/// What the user's flags say about a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Undecided,
    Fill,
    IgnoreFiles,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Facts<'a> {
    pub(super) content: &'a Content,
    /// The cluster has the volume, and it may hold data.
    pub(super) has_volume: bool,
    pub(super) recorded: Option<&'a Decided>,
    pub(super) choice: Choice,
    /// The containers of an adoption or pinned services use the directory, so it has the latest data.
    pub(super) moves: bool,
    /// The directory is on the node's host.
    pub(super) is_on_host: bool,
    pub(super) is_in_project: bool,
    /// A service mounts one of its files, which an empty volume would turn into a directory.
    pub(super) has_mounted_file: bool,
    pub(super) is_source_code: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    UseVolume,
    StartEmpty,
    IgnoreFiles { has_volume: bool },
    Fill,
    Move,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    UndecidedFiles,
    ChangedFiles,
    NothingToFill,
    MissingVolume,
    UnfinishedMove,
    OtherData,
    NotOnHost,
    NoFilesOutside,
    MountedFile,
    SourceCode,
}

impl Facts<'_> {
    pub(super) fn decide(self) -> Result<Action, Obstacle> {
        if self.moves {
            return self.decide_move();
        }
        let Self { has_volume, choice, .. } = self;
        match self.content {
            Content::Moving => Err(Obstacle::UnfinishedMove),
            Content::Files { .. } if choice == Choice::IgnoreFiles => {
                if self.has_mounted_file && !has_volume {
                    return Err(Obstacle::MountedFile);
                }
                Ok(Action::IgnoreFiles { has_volume })
            }
            Content::Files { fingerprint } if has_volume && !self.is_decided(fingerprint) => {
                Err(Obstacle::ChangedFiles)
            }
            _ if has_volume => Ok(Action::UseVolume),
            Content::Moved => Err(Obstacle::MissingVolume),
            Content::Missing if choice == Choice::Fill => Err(Obstacle::NothingToFill),
            _ if choice == Choice::Fill => Ok(Action::Fill),
            Content::Files { .. } => Err(Obstacle::UndecidedFiles),
            // The data may be on the server instead of this machine, or on a disk that is not mounted.
            _ if !self.is_in_project && choice == Choice::Undecided => {
                Err(Obstacle::NoFilesOutside)
            }
            // Instructions often say to create the directory for the image's user, so its owner and mode matter.
            Content::Empty if self.is_on_host && choice == Choice::Undecided => Ok(Action::Fill),
            Content::Empty | Content::Missing => Ok(Action::StartEmpty),
        }
    }

    fn is_decided(self, fingerprint: &str) -> bool {
        match self.recorded {
            Some(Decided::Filled(filled)) => filled == fingerprint,
            Some(Decided::Ignored(ignored)) => {
                ignored == fingerprint && self.choice != Choice::Fill
            }
            None => false,
        }
    }

    fn decide_move(self) -> Result<Action, Obstacle> {
        match self.content {
            _ if !self.is_on_host => Err(Obstacle::NotOnHost),
            Content::Missing => Err(Obstacle::NothingToFill),
            Content::Files { .. } if self.is_source_code => Err(Obstacle::SourceCode),
            Content::Empty | Content::Files { .. } | Content::Moving if self.has_volume => {
                Err(Obstacle::OtherData)
            }
            // The move itself finds out whether the volume of a moved directory is still there.
            _ => Ok(Action::Move),
        }
    }
}

impl Action {
    pub(super) fn describe(self, Directory { name, volume, .. }: &Directory) -> String {
        match self {
            Self::UseVolume => format!("{name} is volume {volume}, which keeps its data"),
            Self::StartEmpty | Self::IgnoreFiles { has_volume: false } => {
                format!("{name} becomes volume {volume}, which starts empty")
            }
            Self::IgnoreFiles { has_volume: true } => {
                format!("volume {volume} stays as it is, without the present files of {name}")
            }
            Self::Fill => format!(
                "{name} is copied into volume {volume}, once. The services do not use the directory itself"
            ),
            Self::Move => format!(
                "{name} is moved into volume {volume}. Programs on the host, such as backup scripts, no longer find the data there"
            ),
        }
    }
}

impl Obstacle {
    pub(super) fn describe(self, Directory { name, volume, .. }: &Directory) -> String {
        match self {
            Self::UndecidedFiles => format!(
                "{name} has files. Add `--fill {name}` to copy them into volume {volume}, or `--ignore-files {name}` to start it empty"
            ),
            Self::ChangedFiles => format!(
                "{name} has files that volume {volume} did not get, and a volume is filled only once. Copy the changes that you need with `shoal cp`, and add `--ignore-files {name}`. To replace all its data, use `shoal volume import`"
            ),
            Self::NothingToFill => format!("{name} does not exist. If it is new, create it"),
            Self::MissingVolume => format!(
                "{name} was moved into a volume, but the cluster has no data in {volume}. Check the cluster and the project's name, or restore the volume. To start empty, delete the file {name}"
            ),
            Self::UnfinishedMove => {
                format!(
                    "the move of {name} was interrupted: repeat `shoal deploy --adopt` or `shoal down --to-compose`"
                )
            }
            Self::OtherData => format!(
                "volume {volume} already has data, for example from a trial. If {name} has the data that you want, run `shoal volume rm --data {volume}` first"
            ),
            Self::NoFilesOutside => format!(
                "{name} has no files on this machine. Deploy where its data is, with `--fill {name}`, or add `--ignore-files {name}` to start volume {volume} empty"
            ),
            Self::MountedFile => format!(
                "a service mounts a file of {name}, so volume {volume} cannot start empty. Remove the other files, and add `--fill {name}`"
            ),
            Self::SourceCode => format!(
                "{name} is in a build context and git tracks its files, so it looks like code and is not moved. Put it in the image, or add :ro"
            ),
            Self::NotOnHost => {
                format!(
                    "{name} can only be moved by a command on its host, through the node's socket"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files() -> Content {
        Content::Files { fingerprint: "a".to_owned() }
    }

    fn on_laptop(content: &Content) -> Facts<'_> {
        let choice = Choice::Undecided;
        Facts {
            content,
            has_volume: false,
            recorded: None,
            choice,
            moves: false,
            is_on_host: false,
            is_in_project: true,
            has_mounted_file: false,
            is_source_code: false,
        }
    }

    #[test]
    fn a_new_volume_gets_files_only_on_request() {
        for (content, choice, expected) in [
            (files(), Choice::Undecided, Err(Obstacle::UndecidedFiles)),
            (files(), Choice::Fill, Ok(Action::Fill)),
            (files(), Choice::IgnoreFiles, Ok(Action::IgnoreFiles { has_volume: false })),
            (Content::Missing, Choice::Undecided, Ok(Action::StartEmpty)),
            (Content::Missing, Choice::Fill, Err(Obstacle::NothingToFill)),
            (Content::Empty, Choice::Undecided, Ok(Action::StartEmpty)),
            (Content::Moved, Choice::IgnoreFiles, Err(Obstacle::MissingVolume)),
            (Content::Moving, Choice::Fill, Err(Obstacle::UnfinishedMove)),
        ] {
            assert_eq!(Facts { choice, ..on_laptop(&content) }.decide(), expected, "{content:?}");
        }
        let on_host = Facts { is_on_host: true, ..on_laptop(&Content::Empty) };
        assert_eq!(on_host.decide(), Ok(Action::Fill));
        assert_eq!(
            Facts { is_in_project: false, ..on_host }.decide(),
            Err(Obstacle::NoFilesOutside)
        );
        let content = files();
        let ignored = Facts { choice: Choice::IgnoreFiles, ..on_laptop(&content) };
        assert_eq!(
            Facts { has_mounted_file: true, ..ignored }.decide(),
            Err(Obstacle::MountedFile)
        );
    }

    #[test]
    fn files_that_were_ignored_do_not_count_as_filled_in() {
        let (content, ignored) = (files(), Decided::Ignored("a".to_owned()));
        let facts = Facts { has_volume: true, recorded: Some(&ignored), ..on_laptop(&content) };
        assert_eq!(facts.decide(), Ok(Action::UseVolume));
        assert_eq!(Facts { choice: Choice::Fill, ..facts }.decide(), Err(Obstacle::ChangedFiles));
    }

    #[test]
    fn an_existing_volume_is_never_filled_and_an_edit_is_never_ignored_unasked() {
        for (content, recorded, expected) in [
            (files(), Some("a"), Ok(Action::UseVolume)),
            (files(), Some("b"), Err(Obstacle::ChangedFiles)),
            (files(), None, Err(Obstacle::ChangedFiles)),
            (Content::Empty, Some("a"), Ok(Action::UseVolume)),
            (Content::Missing, None, Ok(Action::UseVolume)),
            (Content::Moved, None, Ok(Action::UseVolume)),
        ] {
            let filled = recorded.map(|fingerprint| Decided::Filled(fingerprint.to_owned()));
            let recorded = filled.as_ref();
            for choice in [Choice::Undecided, Choice::Fill] {
                let facts = Facts { has_volume: true, recorded, choice, ..on_laptop(&content) };
                assert_eq!(Facts { is_on_host: true, ..facts }.decide(), expected, "{facts:?}");
            }
        }
    }

    #[test]
    fn an_adoption_moves_a_directory_unless_its_volume_has_other_data() {
        for (content, has_volume, is_on_host, expected) in [
            (files(), false, true, Ok(Action::Move)),
            (files(), false, false, Err(Obstacle::NotOnHost)),
            (files(), true, true, Err(Obstacle::OtherData)),
            (Content::Missing, false, true, Err(Obstacle::NothingToFill)),
            (Content::Moving, false, true, Ok(Action::Move)),
            (Content::Moved, true, true, Ok(Action::Move)),
        ] {
            let facts = Facts { has_volume, is_on_host, moves: true, ..on_laptop(&content) };
            assert_eq!(facts.decide(), expected, "{facts:?}");
        }
    }
}
