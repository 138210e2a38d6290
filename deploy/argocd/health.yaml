# An Argo CD health check for all ztmesh custom resources. Merge it into the ConfigMap argocd-cm:
#
#   kubectl -n argocd patch configmap argocd-cm --patch-file deploy/argocd/health.yaml
#
# The patch replaces the key resource.customizations, which is the only key that supports wildcards. If the ConfigMap
# already has that key, add the entry to the existing value instead.
#
# Argo CD starts a sync wave only when the previous one is healthy, so a Grant in an earlier wave than its Workload stalls it.
data:
  resource.customizations: |
    ztmesh.dev/*:
      health.lua: |
        local status = obj.status or {}
        if status.observedGeneration == obj.metadata.generation then
          for _, condition in ipairs(status.conditions or {}) do
            if condition.type == "Stalled" and condition.status == "True" then
              return {status = "Degraded", message = condition.message}
            end
            if condition.type == "Ready" and condition.status == "True" then
              return {status = "Healthy", message = "The ztmesh servers have accepted the object."}
            end
          end
        end
        return {status = "Progressing", message = "The ztmesh servers have not validated the object yet."}
