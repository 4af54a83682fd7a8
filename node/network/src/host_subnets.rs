//! Reads this host's [`HostSubnets`] from the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;
use nix::net::if_::if_indextoname;
use rtnetlink::packet_route::address::AddressMessage;
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};
use rtnetlink::{Handle, RouteMessageBuilder, new_connection};
use shoal_model::io::network::config::Subnet;
use shoal_model::io::network::devices::is_ours;
use shoal_model::io::network::subnets::{HostSubnets, is_relevant};

use super::NetworkError;

/// Reads the routes of all tables, since VPNs often use their own, and the MTU of the device that has `advertised`.
///
/// # Errors
/// [`NetworkError`] if the kernel cannot be queried.
pub fn read_host_subnets(
    advertised: IpAddr,
) -> BoxFuture<'static, Result<HostSubnets, NetworkError>> {
    Box::pin(async move {
        // The connection ends when its handle is dropped.
        let (connection, handle, _) = new_connection().map_err(NetworkError::Netlink)?;
        tokio::spawn(connection);
        let routes = read_routes(&handle).await?;
        let mtu = read_mtu(&handle, advertised).await?;
        Ok(HostSubnets::new(routes, mtu))
    })
}

async fn read_routes(handle: &Handle) -> Result<BTreeSet<Subnet>, NetworkError> {
    let mut by_device: BTreeMap<Option<u32>, Vec<Subnet>> = BTreeMap::new();
    // Without strict checking, the kernel ignores the table and the other filters of the request.
    let mut routes = handle.route().get(RouteMessageBuilder::<Ipv4Addr>::new().build()).execute();
    while let Some(route) = routes.try_next().await? {
        if let Some((destination, device)) = parse_route(&route)
            && is_relevant(destination)
        {
            by_device.entry(device).or_default().push(destination);
        }
    }
    // A route with several next hops has no single device. One whose device has just gone is gone too: nix
    // then returns an empty name.
    by_device.retain(|device, _| {
        device.is_none_or(|index| {
            if_indextoname(index)
                .is_ok_and(|name| !name.is_empty() && !is_ours(&name.to_string_lossy()))
        })
    });
    Ok(by_device.into_values().flatten().collect())
}

/// Returns the destination and the device of a route to other hosts or to one of this host's addresses.
fn parse_route(route: &RouteMessage) -> Option<(Subnet, Option<u32>)> {
    if !matches!(route.header.kind, RouteType::Unicast | RouteType::Local) {
        return None;
    }
    let (mut first, mut device) = (None, None);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(to)) => first = Some(*to),
            RouteAttribute::Oif(index) => device = Some(*index),
            _ => {}
        }
    }
    Some((Subnet::containing(first?, route.header.destination_prefix_length), device))
}

async fn read_mtu(handle: &Handle, address: IpAddr) -> Result<Option<u32>, NetworkError> {
    let request = handle.address().get().set_address_filter(address);
    let found: Vec<AddressMessage> = request.execute().try_collect().await?;
    let Some(entry) = found.first() else { return Ok(None) };
    let request = handle.link().get().match_index(entry.header.index);
    let links: Vec<LinkMessage> = request.execute().try_collect().await?;
    let mut attributes = links.iter().flat_map(|link| &link.attributes);
    Ok(attributes.find_map(|attribute| match attribute {
        LinkAttribute::Mtu(mtu) => Some(*mtu),
        _ => None,
    }))
}
