//! Before a task writes a volume: the newest data that there is comes to this host.

use std::time::Duration;

use copies::{Mark, Position};
use futures_util::future::join_all;
use membership::id::NodeId;
use membership::time::Millis;
use node::io::volumes::{Begins, Lost, News, Part};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info};

use super::follow::read_next;
use super::words::{Ask, Said};
use super::{AGAIN, Volume};

/// After a start of everything at once, the host with the newest data may come up last: for so long it is waited for.
const LAST_UP: Duration = Duration::from_secs(300);
/// How long the host that wrote last may take to note that others have everything, and how often it is asked.
const CLOSES: Duration = Duration::from_secs(10);
const SOON: Duration = Duration::from_millis(50);
/// How long a member may take to say of which moment its copy is.
const ANSWER_TIME: Duration = Duration::from_secs(5);

impl Volume {
    /// Until the data is here and the core has written down that this host writes it.
    pub(super) async fn begins(&self, begins: &Begins) {
        let mut told = String::new();
        loop {
            let why = match self.is_here(begins).await {
                Ok(lost) => match self.open_for(begins, lost).await {
                    Ok(()) => return,
                    Err(why) => why,
                },
                Err(why) => why,
            };
            if why != told {
                info!(volume = self.name, %why, "its task waits");
                self.host.shown.change(&self.name, |state| state.why.clone_from(&why));
                let (volume, epoch) = (self.name.clone(), begins.epoch);
                let _ = self.tell(News::Waits { volume, epoch, why: why.clone() }).await;
                told = why;
            }
            let mut news = self.heard.subscribe();
            let _ = timeout(AGAIN, news.changed()).await;
        }
    }

    /// What is here is marked as written before anybody can write; and as the copy that it was, if it does not come to that.
    async fn open_for(&self, begins: &Begins, lost: Option<Lost>) -> Result<(), String> {
        let before = self.mark().await?;
        if before.is_some() {
            self.begin_writing(begins.epoch).await?;
        }
        let ready = self.ready(begins, lost).await;
        if let (Err(_), Some(Mark::Copy(position))) = (&ready, before)
            && let Some(folders) = self.host.engine.find(&self.name).await?
        {
            self.on_disk(move |disk| {
                disk.open(&folders)?.nothing_written(position).map_err(|error| error.to_string())
            })
            .await?;
        }
        ready
    }

    async fn ready(&self, begins: &Begins, lost: Option<Lost>) -> Result<(), String> {
        let (volume, epoch) = (self.name.clone(), begins.epoch);
        self.tell(News::Ready { volume, epoch, lost }).await
    }

    /// Sees that the newest data is here. Says how much of it may be missing, where its last writer is lost.
    ///
    /// # Errors
    /// What it waits for, in words.
    async fn is_here(&self, begins: &Begins) -> Result<Option<Lost>, String> {
        let Some(last) = begins.last.filter(|last| *last != self.host.me) else {
            return self.is_here_still(begins).await;
        };
        if begins.reached && !begins.anyway {
            let heard = *self.heard.borrow();
            let ended = heard.writer == Some(last) && heard.last;
            return if ended && self.is_closed(last).await {
                Ok(None)
            } else {
                Err(format!(
                    "waiting for the last changes from the host that wrote volume {}",
                    self.name
                ))
            };
        }
        let mine = self.mark().await?;
        let mine = if let Some(Mark::Copy(position)) = mine {
            Some((position, self.lost(last)))
        } else {
            None
        };
        let best = self.newest(mine.map(|(position, _)| position)).await;
        if let Some((member, position, lost)) = best {
            self.fetch(member).await?;
            return Ok(Some(after(position, lost)));
        }
        let Some((position, lost)) = mine else {
            return Err(format!(
                "no host that can be reached has a whole copy of volume {}: it goes on when the host that wrote it is back",
                self.name
            ));
        };
        let up = self.host.started.elapsed();
        match lost {
            Some(lost) => Ok(Some(after(position, lost))),
            None if begins.anyway || up >= LAST_UP => Ok(Some(after(position, up))),
            None => Err(format!(
                "this host's copy of volume {0} may be old: the host that wrote it is waited for, for five minutes after a start. To go on from the copy at once: shoal volume take {0}",
                self.name
            )),
        }
    }

    /// Whether the host that wrote last agrees that what it has is a copy like the one here. It may have said that nobody writes any more
    /// before another task began to.
    async fn is_closed(&self, last: NodeId) -> bool {
        let until = Instant::now() + CLOSES;
        while self.heard.borrow().last {
            let answer = self.moment_of(last).await;
            // On a disk that is full or broken it cannot note it.
            if answer.is_ok() || Instant::now() > until {
                return true;
            }
            sleep(SOON).await;
        }
        false
    }

    /// Nobody has written it yet, or this host was the last to do so. Its folder is the newest then, unless that was lost.
    async fn is_here_still(&self, begins: &Begins) -> Result<Option<Lost>, String> {
        let mark = self.mark().await?;
        if begins.anyway || !self.doubts(mark) {
            return Ok(None);
        }
        let mine = mark.and_then(Mark::epoch).map(|epoch| Position { epoch, round: u64::MAX });
        match self.newest(mine).await {
            Some((member, position, lost)) => {
                self.fetch(member).await?;
                Ok(Some(after(position, lost)))
            }
            None if mine.is_some() => Ok(None),
            None => Err(format!(
                "volume {0} is missing or not whole on this host: it goes on when a host with a copy can be reached. To go on from what is here: shoal volume take {0}",
                self.name
            )),
        }
    }

    /// A member whose copy is newer than this host's.
    async fn newest(&self, mine: Option<Position>) -> Option<(NodeId, Position, Duration)> {
        // Those that there are now.
        let members = match &self.duty.borrow().part {
            Part::Begins(begins) => begins.ask.clone(),
            _ => return None,
        };
        let moments = join_all(members.iter().map(|member| self.moment_of(*member))).await;
        let mut best = (mine, None);
        for (member, moment) in members.iter().zip(moments) {
            match moment {
                Ok((position, lost)) if Some(position) > best.0 => {
                    best = (Some(position), Some((*member, position, lost)));
                }
                Err(why) => {
                    debug!(volume = self.name, %member, %why, "it has no copy to go on from")
                }
                _ => {}
            }
        }
        best.1
    }

    pub(super) async fn moment_of(&self, member: NodeId) -> Result<(Position, Duration), String> {
        let ask = Ask::Moment { volume: self.name.clone() };
        let said =
            timeout(ANSWER_TIME, async { read_next(&mut self.ask(member, &ask).await?).await });
        match said.await.map_err(|_| "it does not answer")?? {
            Said::Copy { position, lost_ms } => Ok((position, Duration::from_millis(lost_ms))),
            Said::Refuses(why) => Err(why),
            _ => Err("it said something else than was asked".to_owned()),
        }
    }

    /// Takes over what another copy has more.
    async fn fetch(&self, member: NodeId) -> Result<(), String> {
        // What was heard of an earlier time says nothing of this copy.
        self.heard.send_modify(|heard| heard.last = false);
        let mut news = self.heard.subscribe();
        tokio::select! {
            ended = self.follow_once(member) => ended,
            () = async {
                while !news.borrow_and_update().last {
                    if news.changed().await.is_err() {
                        sleep(AGAIN).await;
                    }
                }
            } => Ok(()),
        }
    }
}

/// A task goes on from this copy. Its writer may have gone on for so long.
fn after(Position { epoch, round }: Position, lost: Duration) -> Lost {
    let span = Millis(u64::try_from(lost.as_millis()).unwrap_or(u64::MAX));
    Lost { span, epoch, round }
}
