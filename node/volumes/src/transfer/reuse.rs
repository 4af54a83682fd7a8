//! Receives the first round on a host that reuses a former writer's data.

use shoal_model::io::volumes::Position;
use shoal_replication::JobFailure;

use super::Stream;
use crate::JobContext;

impl JobContext {
    pub(crate) async fn keep_and_apply(
        &self,
        volumes: &[String],
        stream: &Stream,
        position: Position,
    ) -> Result<(), JobFailure> {
        let keeper = self.local.conflict_keeper(volumes, stream.closed.clone()).await?;
        self.receive_data(volumes, stream, move |target, mut from, _| {
            keeper.keep_and_apply(target, &mut from, position)
        })
        .await
    }
}
