// The parts of the node's responses that the modules with type checks use. Times are in RFC 3339 format.
//
// A test in node/wire compares each interface with the serialised Rust type. It needs one field on each line.

export interface Overview {
  me: string;
  user: User;
  hosts: Host[];
  services: Service[];
  tasks: [host: number, service: number, slot: string, state: string][];
  problems: Problem[];
  details?: Details;
  service_objects?: string[];
  service_tasks?: Task[];
}

export interface User {
  name: string;
  grants: string[];
}

export interface Host {
  id: string;
  name: string;
  state: string;
  reason: string;
  availability: string;
  zone: string | null;
}

export interface Service {
  id: string;
  name: string;
  stack: string | null;
  /** For a Kubernetes workload: `kind/name`. */
  object: string | null;
  /** For a canary or a migration: the id of its service. */
  parent: string | null;
  mode: string;
  image: string;
  running: number;
  completed: number;
  desired: number;
  ports: Port[];
  limits: Resources;
  reservations: Resources;
  rollout: Rollout | null;
  job: Job | null;
  actions: string[];
}

export interface Port {
  published: number | null;
  target: number | null;
  protocol: string | null;
  mode: string | null;
}

export interface Resources {
  cpu_milli: number | null;
  memory_bytes: number | null;
}

export interface Rollout {
  previous_image: string | null;
}

export interface Job {
  schedule: string | null;
  state: string;
  last_run: string | null;
  last_success: string | null;
  next_run: string | null;
}

export interface Task {
  id: string;
  replica: string;
  pod: string | null;
  host: string | null;
  state: string;
  desired: string;
  since: string;
  up_to_date: boolean;
  error: string | null;
  kind: string | null;
}

export interface Problem {
  kind: string;
  level: string;
  subject: string;
  subject_type: string;
  text: string;
  /** The text without a heading that names the subject. */
  body: string;
}

export interface Details {
  problems: Problem[];
  disks: Record<string, Disk[]>;
  members: Member[];
  volumes: Volume[];
  backups: Backup[];
}

export interface Disk {
  path: string;
  used_bytes: number;
  free_bytes: number;
}

export interface Member {
  id: string;
  since: string;
  addr: string;
  availability: string;
  labels: Record<string, string>;
  host_labels: Record<string, string> | null;
  runtime: string | null;
  engine: Engine | null;
  engine_version: string | null;
  shoal_version: string | null;
  platform: string | null;
  started: string | null;
  capacity: Resources | null;
  reserved: Resources | null;
}

export interface Engine {
  reason?: string;
}

export interface Volume {
  name: string;
  host: string;
  services: string[];
  problem: string | null;
  unprotected: string | null;
  awaits_second_host: boolean;
  copies: StandbyCopy[];
}

export interface StandbyCopy {
  host: string;
}

export interface Backup {
  target: string;
  series: string;
  state: string;
  last: LastBackup | null;
  due: string | null;
  problem: string | null;
}

export interface LastBackup {
  started: string;
  bytes: number;
}

export interface Events {
  events: StoredEvent[];
  unresponsive: string[];
  now: string;
}

export interface StoredEvent {
  id: string;
  time: string;
  text: string;
  author?: string;
}

export interface PendingSteps {
  pending: string[];
}

export interface Plan {
  version: string;
  steps: string[];
  warnings: string[];
}

// The page's own state.

export type PanelKind = "host" | "service" | "volume" | "history";

export type Minute = { cpu_us: number; requests: number };

export type Panel = {
  kind: PanelKind;
  id: string;
  /** Aborted when the panel closes. */
  requests: AbortController;
  /** Whether its object has existed since it was opened. */
  wasFound?: boolean;
  result?: string;
  history?: { events?: StoredEvent[]; unresponsive?: string[]; error?: string };
  logs?: { task?: string; requests: AbortController };
  pending?: string[] | null;
  tasks?: Task[];
  objects?: string[];
  minutes?: Minute[];
  scaling?: string;
};

/** `details` and `usage` are null while they are unknown. */
export type State = {
  overview: Overview;
  details: Details | null;
  usage: ReturnType<typeof import("./usage.js").measure> | null;
  whatIf: { host?: Host; plan?: unknown; error?: string } | null;
  panel: Panel | null;
};
