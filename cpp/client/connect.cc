// connect() creates a node client or a cluster client, depending on which kind of server answers.
#include "client/client.h"
#include "cluster_client/cluster_client.h"

namespace kvstore {

std::unique_ptr<TransportChoice> connect(ClientOptions options, unsigned copy_threads,
                                         Failure* failure) {
  // Opening UCX can take seconds, so it happens before any deadline starts.
  if (options.path == PathKind::kUcx) {
    options.fabrics = Fabric::open_all(&failure->detail);
    failure->io = Io::kRefused;
    if (options.fabrics.empty()) {
      failure->detail += "; transport=\"tcp\" works";
      return nullptr;
    }
  }
  auto maintenance = std::make_shared<MaintenanceThread>();
  auto session = NodeSession::connect(options, maintenance, failure);
  if (session == nullptr) return nullptr;
  auto copier = std::make_shared<Copier>(copy_threads);
  const bool is_known = session->handshake_done();
  std::unique_ptr<Transport> node, cluster;
  if (!is_known || !session->master()) node = std::make_unique<NodeClient>(session, copier, true);
  if (!is_known || session->master())
    cluster = std::make_unique<ClusterClient>(session, std::move(maintenance), copier);
  if (is_known) return std::make_unique<TransportChoice>(std::move(node ? node : cluster));
  return std::make_unique<TransportChoice>(std::move(node), std::move(cluster),
                                           [session] { return session->master(); });
}

}  // namespace kvstore
