# Your own service, on top of the broker's image. Build that first: docker compose build hub1
ARG BROKER_IMAGE=iroh-broker:local
FROM ${BROKER_IMAGE}
WORKDIR /app
COPY --chown=broker requirements.txt .
RUN pip install --quiet -r requirements.txt
COPY --chown=broker service.py .
ENTRYPOINT ["tini", "--"]
CMD ["python3", "service.py", "@/tickets/hub1"]
