//! The resources that the API serves, and the paths that name them.

use std::fmt;

use crate::failure::ApiFailure;
use crate::names;

/// Where the objects of a resource come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storage {
    Document,
    /// A service of the core.
    Workload,
    /// The members of the cluster.
    Members,
    /// Computed from other objects.
    View,
    /// A question that is answered, and not stored.
    Review,
    /// Lists are empty, and a new object is refused with this text.
    Refused(&'static str),
}

#[derive(Debug, PartialEq, Eq)]
pub struct Resource {
    pub group: &'static str,
    pub version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
    /// Separated by spaces, like the next field.
    pub short_names: &'static str,
    pub subresources: &'static str,
    pub is_namespaced: bool,
    /// `kubectl get all` lists it.
    pub is_in_all: bool,
    pub storage: Storage,
}

const fn resource(
    group: &'static str,
    kind: &'static str,
    plural: &'static str,
    storage: Storage,
) -> Resource {
    Resource {
        group,
        version: "v1",
        kind,
        plural,
        short_names: "",
        subresources: "",
        is_namespaced: true,
        is_in_all: false,
        storage,
    }
}

impl Resource {
    const fn short(self, short_names: &'static str) -> Self {
        Self { short_names, ..self }
    }

    const fn with(self, subresources: &'static str) -> Self {
        Self { subresources, ..self }
    }

    const fn at(self, version: &'static str) -> Self {
        Self { version, ..self }
    }

    const fn global(self) -> Self {
        Self { is_namespaced: false, ..self }
    }

    const fn in_all(self) -> Self {
        Self { is_in_all: true, ..self }
    }
}

use Storage::{Document, Members, Refused, Review, View, Workload};

const EXTENSION: Storage = Refused(
    "shoal runs applications, not extensions of Kubernetes: custom resources and webhooks are not supported. Look for a chart without an operator",
);
const LOCK: Storage = Refused(
    "Leases are not supported, because two nodes could each grant one. Turn leader election off and run one replica",
);
const USE_DEPLOYMENT: &str = "use a Deployment";
pub(crate) const RBAC: &str = "rbac.authorization.k8s.io";
const NETWORKING: &str = "networking.k8s.io";
const ADMISSION: &str = "admissionregistration.k8s.io";
pub const EVENTS: &str = "events.k8s.io";
pub const METRICS: &str = "metrics.k8s.io";

/// The first version of a group is the preferred one.
#[rustfmt::skip]
pub static ALL: &[Resource] = &[
    resource("", "Pod", "pods", Workload).short("po").with("status log exec attach portforward eviction").in_all(),
    resource("", "Service", "services", Document).short("svc").in_all().with("status"),
    resource("", "ConfigMap", "configmaps", Document).short("cm"),
    resource("", "Secret", "secrets", Document),
    resource("", "PersistentVolumeClaim", "persistentvolumeclaims", Document).short("pvc").with("status"),
    resource("", "ServiceAccount", "serviceaccounts", Document).short("sa"),
    resource("", "ResourceQuota", "resourcequotas", Document).short("quota").with("status"),
    resource("", "LimitRange", "limitranges", Document).short("limits"),
    resource("", "Namespace", "namespaces", Document).short("ns").global().with("status"),
    resource("", "Node", "nodes", Members).short("no").global().with("status"),
    resource("", "Endpoints", "endpoints", View).short("ep"),
    resource("", "Event", "events", View).short("ev"),
    resource("", "ReplicationController", "replicationcontrollers", Refused(USE_DEPLOYMENT)).short("rc"),
    resource("", "PersistentVolume", "persistentvolumes", Refused("every PersistentVolumeClaim gets a replicated volume. For existing storage, define a shared volume")).short("pv").global(),
    resource("apps", "Deployment", "deployments", Workload).short("deploy").with("status scale").in_all(),
    resource("apps", "StatefulSet", "statefulsets", Workload).short("sts").with("status scale").in_all(),
    resource("apps", "DaemonSet", "daemonsets", Workload).short("ds").in_all().with("status"),
    resource("apps", "ReplicaSet", "replicasets", View).short("rs").in_all().with("status"),
    resource("apps", "ControllerRevision", "controllerrevisions", View),
    resource("batch", "Job", "jobs", Workload).in_all().with("status"),
    resource("batch", "CronJob", "cronjobs", Workload).short("cj").in_all().with("status"),
    resource("autoscaling", "HorizontalPodAutoscaler", "horizontalpodautoscalers", Document).short("hpa").at("v2").in_all().with("status"),
    resource("autoscaling", "HorizontalPodAutoscaler", "horizontalpodautoscalers", Document).short("hpa").in_all().with("status"),
    resource(NETWORKING, "Ingress", "ingresses", Document).short("ing").with("status"),
    resource(NETWORKING, "IngressClass", "ingressclasses", Document).global(),
    resource(NETWORKING, "NetworkPolicy", "networkpolicies", Document).short("netpol"),
    resource(EVENTS, "Event", "events", View).short("ev"),
    resource("discovery.k8s.io", "EndpointSlice", "endpointslices", View),
    resource("policy", "PodDisruptionBudget", "poddisruptionbudgets", Document).short("pdb").with("status"),
    resource(RBAC, "Role", "roles", Document),
    resource(RBAC, "RoleBinding", "rolebindings", Document),
    resource(RBAC, "ClusterRole", "clusterroles", Document).global(),
    resource(RBAC, "ClusterRoleBinding", "clusterrolebindings", Document).global(),
    resource("scheduling.k8s.io", "PriorityClass", "priorityclasses", Document).short("pc").global(),
    resource("storage.k8s.io", "StorageClass", "storageclasses", Document).short("sc").global(),
    resource("authorization.k8s.io", "SelfSubjectAccessReview", "selfsubjectaccessreviews", Review).global(),
    resource("authorization.k8s.io", "SelfSubjectRulesReview", "selfsubjectrulesreviews", Review).global(),
    resource("authentication.k8s.io", "SelfSubjectReview", "selfsubjectreviews", Review).global(),
    resource(METRICS, "PodMetrics", "pods", View).at("v1beta1"),
    resource(METRICS, "NodeMetrics", "nodes", View).at("v1beta1").global(),
    resource("coordination.k8s.io", "Lease", "leases", LOCK),
    resource("apiextensions.k8s.io", "CustomResourceDefinition", "customresourcedefinitions", EXTENSION).short("crd crds").global(),
    resource("apiregistration.k8s.io", "APIService", "apiservices", EXTENSION).global(),
    resource(ADMISSION, "MutatingWebhookConfiguration", "mutatingwebhookconfigurations", EXTENSION).global(),
    resource(ADMISSION, "ValidatingWebhookConfiguration", "validatingwebhookconfigurations", EXTENSION).global(),
    resource(ADMISSION, "ValidatingAdmissionPolicy", "validatingadmissionpolicies", EXTENSION).global(),
    resource(ADMISSION, "ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings", EXTENSION).global(),
];

impl Resource {
    /// The preferred version of a kind.
    pub fn of_kind(kind: &str) -> Option<&'static Self> {
        ALL.iter().find(|resource| resource.kind == kind)
    }

    pub fn find(api_version: &str, kind: &str) -> Option<&'static Self> {
        ALL.iter().find(|resource| resource.kind == kind && resource.api_version() == api_version)
    }

    /// The resource that a [document's name](names::document) refers to.
    pub fn of_plural(plural: &str) -> Option<&'static Self> {
        ALL.iter().find(|resource| resource.plural == plural)
    }

    /// Like [`Self::of_kind`], for a kind that the code names.
    pub fn known(kind: &str) -> &'static Self {
        Self::of_kind(kind).expect("the kind is in the table")
    }

    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.to_owned()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    pub fn has_subresource(&self, name: &str) -> bool {
        self.subresources.split_whitespace().any(|known| known == name)
    }

    /// The name of its type in the [schema](crate::schema).
    pub fn type_name(&self) -> &'static str {
        match (self.kind, self.version) {
            ("HorizontalPodAutoscaler", "v1") => "HorizontalPodAutoscalerV1",
            (kind, _) => kind,
        }
    }

    /// # Errors
    /// Clients cannot write objects of this resource.
    pub fn require_writable(&self, name: &str) -> Result<(), ApiFailure> {
        let reason = match (self.storage, self.kind) {
            (Document | Workload | Members, _) => return Ok(()),
            (Refused(reason), _) => reason,
            (_, "ReplicaSet") => USE_DEPLOYMENT,
            (_, "Endpoints" | "EndpointSlice") => {
                "a Service leads only to pods. For an outside host, use the type ExternalName"
            }
            (View | Review, _) => "these objects are computed from others, and cannot be changed",
        };
        Err(ApiFailure::invalid(self, name, "kind", format!("Forbidden: {reason}")))
    }
}

/// The name in messages, such as `deployments.apps`.
impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.plural, if self.group.is_empty() { "" } else { "." }, self.group)
    }
}

/// The subject of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub resource: &'static Resource,
    /// Empty for all namespaces, and for a resource without namespaces.
    pub namespace: String,
    /// Empty for a collection.
    pub name: String,
    pub subresource: String,
}

impl Target {
    pub fn new(resource: &'static Resource, namespace: &str, name: &str) -> Self {
        Self {
            resource,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            subresource: String::new(),
        }
    }

    /// Parses the segments of a path such as `apis/apps/v1/namespaces/shop/deployments/web/scale`.
    pub fn parse(path: &[&str]) -> Option<Self> {
        let (group, version, rest) = match path {
            ["api", version, rest @ ..] => ("", version, rest),
            ["apis", group, version, rest @ ..] if !group.is_empty() => (*group, version, rest),
            _ => return None,
        };
        let (namespace, rest) = match rest {
            ["namespaces", namespace, rest @ ..] if !matches!(rest, [] | ["status"]) => {
                (*namespace, rest)
            }
            _ => ("", rest),
        };
        let (plural, name, subresource) = match *rest {
            [plural] => (plural, "", ""),
            [plural, name] => (plural, name, ""),
            [plural, name, subresource] => (plural, name, subresource),
            _ => return None,
        };
        let resource = ALL.iter().find(|resource| {
            (resource.group, resource.version, resource.plural) == (group, *version, plural)
        })?;
        // A name in the core begins with the namespace, and an underscore there would lead into another one.
        let is_in_scope = match namespace {
            "" => !resource.is_namespaced || name.is_empty(),
            namespace => resource.is_namespaced && names::is_dns_label(namespace),
        };
        let is_known = subresource.is_empty() || resource.has_subresource(subresource);
        (is_in_scope && is_known).then(|| Self {
            subresource: subresource.to_owned(),
            ..Self::new(resource, namespace, name)
        })
    }

    /// The name of its record in the core, which decides the role that a client needs.
    pub fn core_name(&self) -> String {
        match self.resource.storage {
            Workload => names::service(self.resource.kind, &self.namespace, &self.name),
            _ => names::document(self.resource, &self.namespace, &self.name),
        }
    }
}
