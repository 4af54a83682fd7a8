//! The outcome and the schedule of a job.

responses! {
    pub struct Job {
        pub id: String,
        pub name: String,
        pub schedule: Option<String>,
        /// Of the latest run: waiting, running, retrying, succeeded or failed.
        pub state: String,
        pub last_run: Option<String>,
        pub last_success: Option<String>,
        pub next_run: Option<String>,
    }
}
