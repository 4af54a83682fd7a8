//! Finds the addresses behind each bridge port that leads into a container.
//!
//! They are read from the container's network namespace, where only a process with `CAP_NET_ADMIN` can change them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use futures_util::TryStreamExt;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::AddressAttribute;
use shoal_packet_rules::desired::ContainerPort;

use super::NetworkError;
use super::links::{Kernel, KernelScan};

impl Kernel {
    pub(super) async fn container_ports(
        &self,
        scan: &KernelScan,
    ) -> Result<BTreeMap<String, ContainerPort>, NetworkError> {
        let mut ports = BTreeMap::new();
        for (name, namespace) in &scan.peer_namespaces {
            // A device name may contain characters that would break the script.
            let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
            if is_plain
                && let Some(bridge) = scan.links.get(name).and_then(|link| link.bridge.clone())
            {
                let addresses = match self.addresses_in(*namespace).await {
                    // The container has exited since the scan.
                    Err(rtnetlink::Error::NetlinkError(error))
                        if error.raw_code() == -nix::libc::EINVAL =>
                    {
                        continue;
                    }
                    result => result?,
                };
                ports.insert(name.clone(), ContainerPort { bridge, addresses });
            }
        }
        Ok(ports)
    }

    async fn addresses_in(&self, namespace: i32) -> Result<BTreeSet<Ipv4Addr>, rtnetlink::Error> {
        let mut request = self.strict.address().get();
        request.message_mut().header.family = AddressFamily::Inet;
        request.message_mut().attributes.push(AddressAttribute::TargetNetNsId(namespace));
        let messages: Vec<_> = request.execute().try_collect().await?;
        let attributes = messages.into_iter().flat_map(|message| message.attributes);
        let addresses = attributes.filter_map(|attribute| match attribute {
            AddressAttribute::Local(IpAddr::V4(address)) if !address.is_loopback() => Some(address),
            _ => None,
        });
        Ok(addresses.collect())
    }
}
