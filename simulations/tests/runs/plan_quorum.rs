//! A what-if plan predicts whether a service that needs a majority runs, over random sequences of crashes and joins.

use serde_json::json;
use shoal_core::what_if::PlanChange;
use simulations::kernel::rng::{SimRng, Stream};
use simulations::run::RunSpec;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};
use simulations::world::observation::Observation;

const STEPS: u64 = 3;

#[test]
fn plans_count_the_majority_as_the_cluster_does() {
    let (mut with_majority, mut with_only_learners) = (0, 0);
    for seed in 0..16 {
        let mut rng = SimRng::new(seed, Stream::Workload);
        let mut members = rng.between(2, 5) as u32;
        let spare = 2 * STEPS as usize;
        let mut script =
            Script::with(&RunSpec { spare, ..RunSpec::plain(seed, members as usize + spare) });
        let mut spec = service("web", "sim/web", 0);
        spec["Labels"] = json!({ "shoal.partition": "majority" });
        let web = script.create(h(0), spec);
        let mut others: Vec<_> = (1..members).map(h).collect();
        script.pass(30);
        for step in 0..STEPS {
            let (mut lost, mut added) = (Vec::new(), Vec::new());
            let count = rng.between(1, 2) as u32;
            if others.is_empty() || rng.per_mille(500) {
                added.extend((members..members + count).map(h));
                members += count;
            } else {
                rng.shuffle(&mut others);
                lost = others.split_off(others.len().saturating_sub(count as usize));
            }
            let mut changes = vec![PlanChange::Scale { service: web, replicas: 1 }];
            changes.extend(lost.iter().map(|host| PlanChange::Kill(script.id(*host))));
            changes.extend(added.iter().map(|_| PlanChange::Add(Box::default())));
            let plan = script.run.core(h(0)).snapshot().what_if(&changes).unwrap();

            lost.iter().for_each(|host| script.crash(*host));
            added.iter().for_each(|host| script.run.world.join(*host));
            script.run.note(Observation::Disturbed);
            others.extend(added);
            script.pass(90);
            script.scale(h(0), web, 1).unwrap();
            script.pass(30);
            let runs = script.counts(web).contains(&1);
            assert_eq!(
                plan.services[0].pending.is_empty(),
                runs,
                "seed {seed}, step {step}: {changes:?}"
            );
            with_majority += u32::from(runs);
            with_only_learners += u32::from(!runs && (others.len() + 1) * 2 > members as usize);
            script.scale(h(0), web, 0).unwrap();
            script.pass(15);
        }
    }
    assert!(with_majority > 0 && with_only_learners > 0, "{with_majority}, {with_only_learners}");
}
