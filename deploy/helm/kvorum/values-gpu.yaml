# Gives each node one NVIDIA GPU. It needs NVIDIA's device plugin, and the image of deploy/Containerfile.gpu.
resources:
  limits: { nvidia.com/gpu: 1 }
# Set it to "" if the cluster has no such RuntimeClass, because its default runtime supplies the driver.
runtimeClassName: nvidia
tolerations:
  - { key: nvidia.com/gpu, operator: Exists, effect: NoSchedule }
