// The parts of the node's responses that the modules with type checks use. Times are in RFC 3339 format.

export interface Host {
  id: string;
  name: string;
  state: string;
  availability: string;
}

export interface Job {
  schedule: string | null;
  state: string;
  last_run: string | null;
  last_success: string | null;
  next_run: string | null;
}

export interface Service {
  id: string;
  name: string;
  stack: string | null;
  /** For a Kubernetes workload: `kind/name`. */
  object: string | null;
  /** For a canary or a migration: the id of its service. */
  parent: string | null;
  desired: number;
  job: Job | null;
  actions: string[];
}

export interface Backup {
  target: string;
  series: string;
  state: string;
  last: { started: string; bytes: number } | null;
  due: string | null;
  problem: string | null;
}

export interface Overview {
  user: { name: string; grants: string[] };
  hosts: Host[];
  services: Service[];
  warnings: string[];
  conflicts: string[];
}

export interface Details {
  lost_writes: { subject: string; text: string }[];
  outages: { kind: string; subject: string; text: string }[];
  warnings: string[];
  volumes: { name: string }[];
  backups: Backup[];
}

export interface State {
  overview: Overview;
  details: Details | null;
}

export interface Plan {
  version: string;
  steps: string[];
  warnings: string[];
}
