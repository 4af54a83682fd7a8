// Derives the usage of hosts and services from the counters that nodes report. A rate is undefined until there are two
// samples of its counter.

// A counter's increase per millisecond. A counter that decreased was reset.
const slope = (now, before, ms) => (ms > 0 && now >= before ? (now - before) / ms : undefined);
const add = (sum, value) => (value === undefined ? sum : (sum ?? 0) + value);
const taskKey = (task) => `${task.service}.${task.slot}`;

// Returns the usage by host name and by service name. `previous` is the result for the sample before.
export function measure(sample, previous) {
  const hosts = new Map();
  const services = new Map();
  const service = (name) => services.get(name) ?? services.set(name, {}).get(name);
  for (const { name, load } of sample.hosts) {
    const before = previous?.hosts.get(name)?.load;
    const ms = load.at_ms - before?.at_ms;
    const cpu = slope(load.cpu_us, before?.cpu_us, ms) / 1000 / load.cores;
    hosts.set(name, { load, cpu, memory: load.memory_bytes / load.memory_total });
    // A node reports zeros for a task that it could not measure.
    const measured = (tasks = []) => tasks.filter((task) => task.cpu_us || task.memory_bytes);
    const cpuBefore = new Map(measured(before?.tasks).map((task) => [taskKey(task), task.cpu_us / 1000]));
    for (const task of measured(load.tasks)) {
      const sum = service(task.service);
      sum.cores = add(sum.cores, slope(task.cpu_us / 1000, cpuBefore.get(taskKey(task)), ms));
      sum.memory = add(sum.memory, task.memory_bytes);
    }
    const requestsBefore = new Map(before?.requests.map((it) => [it.service, it.received]));
    for (const { service: routed, received } of load.requests) {
      const sum = service(routed);
      sum.requests = add(sum.requests, slope(received, requestsBefore.get(routed) ?? 0, ms / 1000));
    }
  }
  return { hosts, services };
}

// A host's CPU and memory usage over the last hour, as [minutes ago, share] pairs.
export function hostHistory(load) {
  const samples = load ? [...load.hour, load] : [];
  const age = (sample) => (load.at_ms - sample.at_ms) / 60_000;
  const cpu = samples.slice(1).map((sample, at) => {
    const busy = slope(sample.cpu_us, samples[at].cpu_us, sample.at_ms - samples[at].at_ms);
    return [age(sample), Math.min(1, busy / 1000 / load.cores)];
  });
  return { cpu, memory: samples.map((sample) => [age(sample), sample.memory_bytes / load.memory_total]) };
}
